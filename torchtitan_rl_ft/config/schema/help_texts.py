"""The help of each key: the string below its field, or its entry in `titan_help.py`."""

from __future__ import annotations

import ast
import dataclasses
import inspect
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from torchtitan_rl_ft.config.markers import Marker, NoEffect
from torchtitan_rl_ft.config.schema.keys import Key, Section
from torchtitan_rl_ft.config.schema.titan_help import TITAN_HELP


def help_texts(section: Section) -> dict[str, str]:
    """Each listed key's help, on one line. Keys without help are left out."""
    docs = dict(TITAN_HELP.get(section.name, {}))
    for path, name in _sources(section):
        docs |= _field_docs(path, name)
    for key in section.keys.values():
        no_effect = (marker.note for marker in key.markers if isinstance(marker, NoEffect))
        text = next(no_effect, None)
        if text:
            docs[key.name] = text
    return {key: docs[key] for key in section.listed if docs.get(key)}


def own_markers(section: Section, key: Key) -> list[Marker]:
    """The key's markers that neither its help nor its section's markers cover."""
    return [m for m in key.markers if m not in section.markers and not isinstance(m, NoEffect)]


def _sources(section: Section) -> Iterator[tuple[Path, str]]:
    """(file, qualified class name) of the section's classes, bases first."""
    if section.dataclass is not None:
        for base in reversed(section.dataclass.__mro__):
            if dataclasses.is_dataclass(base) and (file := inspect.getsourcefile(base)):
                yield Path(file), base.__qualname__


@cache
def _field_docs(path: Path, qualified_name: str) -> dict[str, str]:
    """The string under each field of one class."""
    body = ast.parse(path.read_text(encoding="utf-8")).body
    for part in qualified_name.split("."):
        body = next(n for n in body if isinstance(n, ast.ClassDef) and n.name == part).body
    docs: dict[str, str] = {}
    for field, text in zip(body, body[1:], strict=False):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(field.target, ast.Name)
            and isinstance(text, ast.Expr)
            and isinstance(text.value, ast.Constant)
        ):
            docs[field.target.id] = " ".join(str(text.value.value).split())
    return docs
