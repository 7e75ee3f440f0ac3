"""Checks the values of a TOML file against the schema."""

from __future__ import annotations

from typing import Any

from torchtitan_rl_ft.config.errors import ConfigError, near_miss
from torchtitan_rl_ft.config.loading.toml_file import TomlFile
from torchtitan_rl_ft.config.schema.keys import Schema, load_schema, tower_hint
from torchtitan_rl_ft.config.schema.retired import retired
from torchtitan_rl_ft.config.schema.value_types import WrongValue

Values = dict[str, dict[str, Any]]
"""section -> key -> value."""


def file_values(file: TomlFile) -> Values:
    """Raises ConfigError with every problem of the file."""
    schema = load_schema()
    values: Values = {}
    problems: list[str] = []
    for section, table in file.data.items():
        found, wrong = _section_values(schema, file, section, table)
        values[section] = found
        problems += wrong
    if "config_file" in values.get("job", {}):
        problems.append(f"{file.name}: job.config_file is for the command line; remove it here")
    if problems:
        raise ConfigError(problems)
    return values


def _section_values(
    schema: Schema, file: TomlFile, section: str, table: Any
) -> tuple[dict[str, Any], list[str]]:
    """The values of one section and its problems."""
    place = file.name
    message = retired(section)
    if message:
        return {}, [f"{place}: {message}"]
    if not isinstance(table, dict):
        hint = tower_hint(section) or _stray_hint(schema, section)
        return {}, [f"{place}: {section} is outside any [section]{hint}"]
    if section not in schema.sections:
        hint = near_miss(section, schema.sections) or tower_hint(str(table))
        return {}, [f"{place}: unknown section [{section}]{hint}"]
    values: dict[str, Any] = {}
    problems: list[str] = []
    for key, value in table.items():
        path = f"{section}.{key}"
        message = retired(path)
        if message:
            problems.append(f"{place}: {message}")
            continue
        try:
            values[key] = schema.find(path).type.accept(value)
        except ConfigError as e:
            problems.append(f"{place}: {e}")
        except WrongValue as e:
            problems.append(f"{place}: {e.at(path)}")
    return values, problems


def _stray_hint(schema: Schema, key: str) -> str:
    homes = [s.name for s in schema.sections.values() if key in s.keys]
    return f"; did you mean '{homes[0]}.{key}'?" if len(homes) == 1 else ""
