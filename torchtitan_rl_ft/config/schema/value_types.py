"""The types of config values, and how values are checked against them and parsed from text."""

from __future__ import annotations

import dataclasses
import json
import math
import re
import types
import typing
from typing import Any, Literal, Union, get_args, get_origin

import msgspec

from torchtitan_rl_ft.base.limits import TOO_DEEP, is_too_deep
from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.config.schema.retired import RENAMED_CHOICES

_SCALARS = {bool: "bool", int: "int", float: "float", str: "str"}
_BASES: dict[str, Any] = {name: kind for kind, name in _SCALARS.items()}
_BASES |= {"list": list, "table": dict, "any": Any}
_NONE_WORDS = ("none", "None", "null")
_LIST = re.compile(r"""\[(\s*["'].*|[^]]*]?)""", re.DOTALL)
"""Unlike a glob such as `[ab]*.jsonl`."""


class WrongValue(ValueError):
    """A value does not match its type. `place` is the position inside it, such as `[1].engines`."""

    def __init__(self, message: str, place: str = "") -> None:
        super().__init__(f"{place}: {message}" if place else message)
        self.message, self.place = message, place

    def at(self, path: str) -> str:
        """The error message for the key `path`."""
        return f"{path}{self.place}: {self.message}"


class ValueType(msgspec.Struct, frozen=True, omit_defaults=True):
    """One of bool, int, float, str (perhaps with choices), list of items, table, or any. A str
    with an `item` also takes a list of such items, and a float with choices also those words."""

    base: str
    item: ValueType | None = None
    choices: tuple[str, ...] = ()
    optional: bool = False
    keys: tuple[tuple[str, ValueType, bool], ...] = ()
    """The keys of a table, as (name, type, required). Empty: any keys are allowed."""

    @classmethod
    def of(cls, annotation: Any) -> ValueType:
        """The type that a dataclass annotation means. Raises TypeError for others."""
        if annotation in _SCALARS:
            return cls(_SCALARS[annotation])
        if annotation is Any:
            return cls("any")
        if dataclasses.is_dataclass(annotation):
            return cls("table", keys=_keys(typing.cast(type, annotation)))
        origin, args = get_origin(annotation), get_args(annotation)
        if origin in (Union, types.UnionType):
            return _of_union(args)
        if origin is Literal and all(isinstance(a, str) for a in args):
            return cls("str", choices=args)
        if origin is list or annotation is list:
            return cls("list", item=cls.of(args[0]) if args else cls("any"))
        if origin is dict or annotation is dict:
            return cls("table")
        raise TypeError(f"{annotation!r} cannot be a config value")

    def __str__(self) -> str:
        if self.choices and self.base == "float":
            text = " or ".join(["float", *map(repr, self.choices)])
        elif self.choices:
            text = "one of " + ", ".join(repr(c) for c in self.choices)
        elif self.base == "list":
            text = "list" if self.item is None or self.item.base == "any" else f"list[{self.item}]"
        elif self.item is not None:
            text = f"{self.base} or list[{self.item}]"
        else:
            text = self.base
        return f"{text} or none" if self.optional else text

    def accept(self, value: Any) -> Any:
        """Check and normalize a value from TOML or JSON. Raises WrongValue.

        An integer is accepted for a float, and "none" for an optional value.
        """
        if self.optional and (value is None or (isinstance(value, str) and value in _NONE_WORDS)):
            return None
        if is_too_deep(value):
            raise WrongValue(f"the value is {TOO_DEEP}")
        if isinstance(value, float):
            value = float(value)  # msgspec refuses subclasses, such as NumPy's
            if self.base == "float" and not math.isfinite(value):
                raise WrongValue(f"expected a finite number, got {value}")
        try:
            value = msgspec.convert(value, self._outer_type())
        except msgspec.ValidationError:
            raise WrongValue(f"expected {self}, got {_kind(value)} {_shown(value)}") from None
        if self.choices and isinstance(value, str) and value not in self.choices:
            if RENAMED_CHOICES.get(value) in self.choices:
                raise WrongValue(f"{value!r} has a new name: write {RENAMED_CHOICES[value]!r}")
            raise WrongValue(f"expected {self}, got {value!r}{near_miss(value, self.choices)}")
        if self.item is not None and isinstance(value, list):
            return [self._item(i, v) for i, v in enumerate(value)]
        return self._table(value) if self.base == "table" else value

    def _outer_type(self) -> Any:
        """Items, keys and choices are checked apart, so that an error can suggest the right one."""
        outer = _BASES[self.base]
        return outer | list if self.item else outer | str if self.choices else outer

    def parse(self, text: str) -> Any:
        """A value from the command line. Lists are `a,b,c` or JSON, tables JSON.

        Raises WrongValue.
        """
        if self.optional and text in _NONE_WORDS:
            return None
        match self.base:
            case "str" if self.item is None or not _LIST.fullmatch(text.strip()):
                return self.accept(text)
            case "str" if '"' not in text and text.rstrip().endswith("]"):  # as Hydra takes lists
                parts = re.findall(r"\s*'([^']*)'|\s*([^,\s][^,]*)", text.strip()[1:-1])
                return [quoted or bare.strip() for quoted, bare in parts]
            case "bool":
                if text.lower() in ("true", "false"):
                    return text.lower() == "true"
            case "float" if text in self.choices:
                return text
            case "int" | "float":
                try:
                    number = int(text) if self.base == "int" else float(text)
                except ValueError:
                    raise WrongValue(f"expected {self}, got {text!r}") from None
                return self.accept(number)
            case "list" if not text.lstrip().startswith("["):
                assert self.item is not None
                return [self.item.parse(part.strip()) for part in text.split(",") if part.strip()]
            case _:
                try:
                    value = json.loads(text)
                except RecursionError:
                    raise WrongValue(f"the value is {TOO_DEEP}") from None
                except ValueError as e:
                    raise WrongValue(f"expected {self} as JSON, got {_shown(text)} ({e})") from None
                return self.accept(value)
        raise WrongValue(f"expected {self}, got {text!r}")

    def _item(self, i: int, value: Any) -> Any:
        assert self.item is not None
        try:
            return self.item.accept(value)
        except WrongValue as e:
            raise WrongValue(e.message, f"[{i}]{e.place}" if self.item.keys else "") from None

    def _table(self, value: dict[str, Any]) -> dict[str, Any]:
        if not self.keys:
            try:
                json.dumps(value, allow_nan=False)  # as the run folder stores it
            except (TypeError, ValueError):
                raise WrongValue("a table cannot hold a date, time, inf or nan; quote it") from None
            return value
        known = {name: kind for name, kind, _ in self.keys}
        for key in value:
            if key not in known:
                raise WrongValue(f"unknown key {key!r}{near_miss(key, known)}")
        for name, _, must in self.keys:
            if must and name not in value:
                raise WrongValue(f"key {name!r} is missing")
        return {key: _under(key, known[key], v) for key, v in value.items()}


def _under(key: str, kind: ValueType, value: Any) -> Any:
    """Raises WrongValue with the place of the key."""
    try:
        return kind.accept(value)
    except WrongValue as e:
        raise WrongValue(e.message, f".{key}{e.place}") from None


def _of_union(args: tuple[Any, ...]) -> ValueType:
    parts = [a for a in args if a is not type(None)]
    # `float | int` is how TorchTitan writes a number.
    if set(parts) == {int, float}:
        parts = [float]
    if set(args) == {str, list[str]}:
        return ValueType("str", item=ValueType("str"))
    if len(parts) == 2 and parts[0] is float and get_origin(parts[1]) is Literal:
        return ValueType("float", choices=get_args(parts[1]), optional=type(None) in args)
    if len(parts) != 1:
        raise TypeError(f"a union of {parts} cannot be a config value")
    return msgspec.structs.replace(ValueType.of(parts[0]), optional=type(None) in args)


def _keys(cls: type) -> tuple[tuple[str, ValueType, bool], ...]:
    hints = typing.get_type_hints(cls)
    missing = dataclasses.MISSING
    return tuple(
        (f.name, ValueType.of(hints[f.name]), f.default is missing and f.default_factory is missing)
        for f in dataclasses.fields(cls)
    )


def _kind(value: Any) -> str:
    return "table" if isinstance(value, dict) else type(value).__name__


def _shown(value: Any) -> str:
    try:
        text = repr(value)
    except ValueError:  # an integer with thousands of digits
        return "..."
    return text if len(text) <= 60 else text[:57] + "..."
