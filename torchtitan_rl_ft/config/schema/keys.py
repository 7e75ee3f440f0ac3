"""Every section and key that a job may set. TorchTitan's come from a snapshot, this package's from
its dataclasses, and other packages' from an entry point. Nothing here imports torch."""

from __future__ import annotations

import dataclasses
import json
import typing
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.config.errors import ConfigError, near_miss
from torchtitan_rl_ft.config.ranges import Range
from torchtitan_rl_ft.config.schema.value_types import ValueType
from torchtitan_rl_ft.config.sections import Sections

ENTRY_POINT_GROUP = "torchtitan_rl_ft.sections"
"""`name = "module:Dataclass"` entries of this group add sections."""

TITAN_SNAPSHOT = Path(__file__).parents[1] / "titan_schema.json"


@dataclass(frozen=True)
class Key:
    """One `section.key`."""

    section: str
    name: str
    type: ValueType
    default: Any
    range: Range | None = None

    @property
    def path(self) -> str:
        return f"{self.section}.{self.name}"


@dataclass(frozen=True)
class Section:
    name: str
    keys: dict[str, Key]
    dataclass: type | None
    """None for TorchTitan's sections, which are overlaid on its own config instead."""

    sources: tuple[tuple[str, str], ...] = ()
    """(module, class) of TorchTitan's config classes, bases first."""


@dataclass(frozen=True)
class Schema:
    sections: dict[str, Section]

    def find(self, path: str) -> Key:
        """The key at `section.key`. Raises ConfigError, which suggests a similar name."""
        section, _, name = path.partition(".")
        if section not in self.sections:
            hint = near_miss(section, self.sections)
            raise ConfigError(f"unknown section [{section}]{hint}")
        keys = self.sections[section].keys
        if name not in keys:
            raise ConfigError(f"unknown key {path}{self._hint(section, name)}")
        return keys[name]

    def _hint(self, section: str, name: str) -> str:
        table, _, field = name.partition(".")
        if (key := self.sections[section].keys.get(table)) and key.type.base == "table":
            return f"""; give the table as JSON: --{key.path} '{{"{field}": ...}}'"""
        if hint := near_miss(name, self.sections[section].keys):
            return hint.replace("mean '", f"mean '{section}.")
        others = [s for s, found in self.sections.items() if name in found.keys]
        return f"; did you mean '{others[0]}.{name}'?" if len(others) == 1 else ""

    def all_keys(self) -> Iterable[Key]:
        for section in self.sections.values():
            yield from section.keys.values()


@cache
def load_schema() -> Schema:
    """TorchTitan's sections, this package's, and those that other installed packages register.

    Raises ConfigError when a registered section already exists or is not a dataclass.
    """
    sections = _titan_sections()
    for name, cls in typing.get_type_hints(Sections).items():
        sections[name] = section_of(name, cls)
    for point in sorted(entry_points(group=ENTRY_POINT_GROUP), key=lambda p: p.name):
        if point.name in sections:
            raise ConfigError(
                f"section [{point.name}], registered by {point.value}, already exists"
            )
        cls = point.load()
        if not (isinstance(cls, type) and dataclasses.is_dataclass(cls)):
            raise ConfigError(f"section [{point.name}]: {point.value} is not a dataclass")
        sections[point.name] = section_of(point.name, cls)
    return Schema(sections)


def _titan_sections() -> dict[str, Section]:
    sections: dict[str, Section] = {}
    for name, section in json.loads(TITAN_SNAPSHOT.read_text())["sections"].items():
        keys = {
            key: Key(name, key, msgspec.convert(data["type"], ValueType), data["default"])
            for key, data in section["keys"].items()
        }
        sources = tuple((module, cls) for module, cls in section["sources"])
        sections[name] = Section(name, keys, None, sources)
    return sections


def section_of(section: str, cls: type) -> Section:
    hints, annotated = typing.get_type_hints(cls), typing.get_type_hints(cls, include_extras=True)
    keys = {}
    for f in dataclasses.fields(cls):
        allowed = next(
            (a for a in typing.get_args(annotated[f.name]) if isinstance(a, Range)), None
        )
        keys[f.name] = Key(section, f.name, ValueType.of(hints[f.name]), default_of(f), allowed)
    return Section(section, keys, cls)


def default_of(field: dataclasses.Field[Any]) -> Any:
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    return None if field.default is dataclasses.MISSING else field.default
