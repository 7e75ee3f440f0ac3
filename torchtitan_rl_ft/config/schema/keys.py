"""Every section and key that a job may set. TorchTitan's come from a snapshot, this package's from
its dataclasses, and other packages' from an entry point. Nothing here imports torch."""

from __future__ import annotations

import dataclasses
import json
import re
import typing
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.config.errors import ConfigError, near_miss
from torchtitan_rl_ft.config.markers import (
    OPERATIONAL,
    Automatic,
    Computed,
    Flag,
    Marker,
    Needs,
    Refused,
    Supplied,
    Unlisted,
    Unused,
    markers_of_section,
)
from torchtitan_rl_ft.config.ranges import Range
from torchtitan_rl_ft.config.schema.titan_markers import TITAN_MARKERS, TITAN_RANGES
from torchtitan_rl_ft.config.schema.value_types import ValueType, WrongValue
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
    markers: tuple[Marker, ...] = ()
    """Those of its section, then its own."""

    table: Section | None = None
    """The keys of each table, if the value is a list of tables."""

    @property
    def path(self) -> str:
        return f"{self.section}.{self.name}"

    @property
    def shapes_learning(self) -> bool:
        return OPERATIONAL not in self.markers

    @property
    def is_listed(self) -> bool:
        return not any(isinstance(marker, Unlisted) for marker in self.markers)


@dataclass(frozen=True)
class Section:
    name: str
    keys: dict[str, Key]
    dataclass: type | None
    """None for TorchTitan's sections, which are overlaid on its own config instead."""

    markers: tuple[Marker, ...] = ()
    """Those that all its keys have."""

    @property
    def listed(self) -> dict[str, Key]:
        """The keys that the help and the reference show."""
        return {name: key for name, key in self.keys.items() if key.is_listed}


def tower_hint(unknown: str) -> str:
    """For the keys with which other frameworks train or freeze a vision tower."""
    keys = r"(freeze|train|tune)_(mm_|vi(sion|sual|t\b))|\b(vlm\b|vision_(tower|lr)|vit_lr)"
    return "; the vision tower is always frozen" * bool(re.search(keys, unknown))


@dataclass(frozen=True)
class Schema:
    sections: dict[str, Section]

    def find(self, path: str) -> Key:
        """The key at `section.key`. Raises ConfigError, which suggests a similar name."""
        section, _, name = path.partition(".")
        if section not in self.sections:
            hint = tower_hint(path) or near_miss(section, self.sections)
            raise ConfigError(f"unknown section [{section}]{hint}")
        keys = self.sections[section].keys
        if name not in keys:
            raise ConfigError(f"unknown key {path}{tower_hint(path) or self._hint(section, name)}")
        return keys[name]

    def _hint(self, section: str, name: str) -> str:
        table, _, field = name.partition(".")
        key = self.sections[section].keys.get(table)
        if key and key.type.base == "table":
            return f"""; give the table as JSON: --{key.path} '{{"{field}": ...}}'"""
        hint = near_miss(name, self.sections[section].listed)
        if hint:
            return hint.replace("mean '", f"mean '{section}.")
        others = [s for s, found in self.sections.items() if name in found.keys]
        return f"; did you mean '{others[0]}.{name}'?" if len(others) == 1 else ""

    def all_keys(self) -> Iterable[Key]:
        for section in self.sections.values():
            yield from section.keys.values()

    def marked(self, flag: Flag) -> list[str]:
        """The "section.key" of each key that has `flag`."""
        return [key.path for key in self.all_keys() if flag in key.markers]

    def markers[M: Marker](self, kind: type[M]) -> list[tuple[Key, M]]:
        """Each marker of this kind, with its key."""
        return [(k, m) for k in self.all_keys() for m in k.markers if isinstance(m, kind)]


@cache
def load_schema() -> Schema:
    """TorchTitan's sections, this package's, and those that other installed packages register.

    Raises ConfigError when a registered section already exists or is declared wrongly.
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
    schema = Schema(sections)
    _check_markers(schema)
    return schema


def _check_markers(schema: Schema) -> None:
    """Raises ConfigError if a marker names an unknown key, or has a wrong value."""
    for key, marker in schema.markers(Marker):
        try:
            if isinstance(marker, Supplied) and not isinstance(marker.value, Computed):
                key.type.accept(marker.value)
            if isinstance(marker, Unused | Refused | Automatic):
                schema.find(marker.condition.cause)
            elif isinstance(marker, Needs):
                schema.find(marker.path)
        except (ConfigError, WrongValue) as e:
            raise ConfigError(f"the declaration of {key.path}: {e}") from None


def _titan_sections() -> dict[str, Section]:
    sections: dict[str, Section] = {}
    for name, section in json.loads(TITAN_SNAPSHOT.read_text())["sections"].items():
        shared = tuple(TITAN_MARKERS.get(name, ()))
        keys = {
            key: Key(
                name,
                key,
                msgspec.convert(data["type"], ValueType),
                data["default"],
                TITAN_RANGES.get(f"{name}.{key}"),
                markers=(*shared, *TITAN_MARKERS.get(f"{name}.{key}", ())),
            )
            for key, data in section["keys"].items()
        }
        sections[name] = Section(name, keys, None, shared)
    return sections


def section_of(section: str, cls: type) -> Section:
    hints, annotated = typing.get_type_hints(cls), typing.get_type_hints(cls, include_extras=True)
    keys, shared = {}, markers_of_section(cls)
    for f in dataclasses.fields(cls):
        hint, extras = hints[f.name], _extras(annotated[f.name])
        allowed = next((a for a in extras if isinstance(a, Range)), None)
        markers = (*shared, *(a for a in extras if isinstance(a, Marker)))
        item = next(iter(typing.get_args(hint)), None) if typing.get_origin(hint) is list else None
        table = None
        if isinstance(item, type) and dataclasses.is_dataclass(item):
            table = section_of(f"{section}.{f.name}", item)
        keys[f.name] = Key(
            section, f.name, ValueType.of(hint), default_of(f), allowed, markers, table
        )
    return Section(section, keys, cls, markers=shared)


def _extras(annotation: Any) -> list[Any]:
    """The metadata of `Annotated[T, ...]`, also in `Annotated[T, ...] | None`."""
    is_union = typing.get_origin(annotation) is typing.Union
    parts = typing.get_args(annotation) if is_union else [annotation]
    return [extra for part in parts for extra in getattr(part, "__metadata__", ())]


def default_of(field: dataclasses.Field[Any]) -> Any:
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    return None if field.default is dataclasses.MISSING else field.default
