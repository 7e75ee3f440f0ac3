"""Shows the state that a library's object keeps outside its attributes and its pickle."""

from __future__ import annotations

import contextlib
import contextvars
import sys
import threading
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from torchtitan_rl_ft.plugins.places import ATTRIBUTE, FLAG, Step

CONTEXT_VALUE, SUBCLASSES = (ATTRIBUTE, "get()"), (ATTRIBUTE, "__subclasses__()")


@dataclass
class Observed:
    """State that can be compared, but not set."""

    items: dict[str, Any]


def settable(value: Any) -> dict[Step, Any] | None:
    """The parts of absl's flags, and of the objects that lead to them. None for any other value."""
    absl = sys.modules.get("absl.flags")
    if absl is None:
        return None
    if value is absl:
        return {(ATTRIBUTE, "FLAGS"): absl.FLAGS}
    if issubclass(type(value), absl.FlagHolder):
        return {(ATTRIBUTE, "_flagvalues"): value._flagvalues, (ATTRIBUTE, "_name"): value.name}
    if issubclass(type(value), absl.FlagValues):
        parsed: dict[Step, Any] = {(ATTRIBUTE, "__flags_parsed"): vars(value)["__flags_parsed"]}
        return parsed | {(FLAG, name): value[name].value for name in value}
    return None


def of_resource(value: Any) -> dict[Step, Any]:
    cls, sqlite3 = type(value), sys.modules.get("sqlite3")  # if the user's code has imported it
    if cls is contextvars.ContextVar:
        with contextlib.suppress(LookupError):
            return {CONTEXT_VALUE: value.get()}
    elif issubclass(cls, threading.local):
        return {(ATTRIBUTE, name): each for name, each in vars(value).items()}
    elif sqlite3 and issubclass(cls, sqlite3.Connection):
        with contextlib.suppress(sqlite3.Error):  # it is closed, or belongs to another thread
            cursor = sqlite3.Cursor(value)  # it has no row factory
            if not cursor.execute("PRAGMA database_list").fetchall()[0][2]:  # it has no file
                return {(ATTRIBUTE, "total_changes"): value.total_changes}
    return {}


def of_definition(value: Any) -> dict[Step, Any]:
    """What other modules add to a class, or to a function with `functools.singledispatch`."""
    if isinstance(value, type):
        names = (cls.__qualname__ for cls in type.__subclasses__(value))
        return {SUBCLASSES: Observed(dict.fromkeys(sorted(names)))}
    if "dispatch" in vars(value) and type(vars(value).get("registry")) is MappingProxyType:
        registry = {cls.__qualname__: function for cls, function in value.registry.items()}
        return {(ATTRIBUTE, "registry"): Observed(dict(sorted(registry.items())))}
    return {}
