"""Turns the `overrides` of `run` into checked values of keys."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torchtitan_rl_ft.base.limits import TOO_DEEP, is_too_deep
from torchtitan_rl_ft.cli.api.script_objects import ScriptObjects
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.command_line import find_key, split_overrides
from torchtitan_rl_ft.config.markers import PLUGIN
from torchtitan_rl_ft.config.schema.keys import Key, load_schema
from torchtitan_rl_ft.config.schema.value_types import WrongValue
from torchtitan_rl_ft.config.sections.data import CODE_KEYS
from torchtitan_rl_ft.task.data.objects import stored_values

_ROWS = ("data.path", "data.eval_path", "data.sets", "data.eval_sets")
_REWARDS = ("rl.reward", "data.sets")
_OPTIONS = "environment.options"
_BIND = "To pass a value as it is, bind it to the factory or agent with functools.partial"


class Overrides:
    """Raises ConfigError with every problem."""

    def __init__(self, given: Mapping[str, Any] | Sequence[Any] | None) -> None:
        self.values: dict[str, Any] = {}  # plain JSON, by "section.key"
        self.objects = ScriptObjects()
        if isinstance(given, Mapping):
            self._add_mapping(given)
        elif isinstance(given, Sequence) and not isinstance(given, str | bytes):
            self._add_arguments([str(word) for word in given])
        elif given is not None:
            raise ConfigError(
                'overrides must be a mapping, such as {"training.steps": 50}, or a list, such as '
                f'["--training.steps", "50"]; got {type(given).__name__}'
            )

    def _add_arguments(self, words: list[str]) -> None:
        found, rest = split_overrides(load_schema(), words)
        self.values = {override.path: override.value for override in found}
        for word in rest:
            if word != "--keep-serving":
                raise ConfigError(f"overrides: {word!r} is not of the form --section.key")
            self.values["rollout.keep_serving"] = True

    def _add_mapping(self, given: Mapping[str, Any]) -> None:
        """Rewards come first, so that no other object takes the name of their metrics."""
        problems = []
        for name, value in sorted(_dotted(given), key=lambda item: item[0] not in _REWARDS):
            try:
                key = _key(name)
                if PLUGIN in key.markers:
                    value = self.objects.specs(key.path, value)
                elif key.path == "data.sets" and isinstance(value, list | tuple):
                    value = list(map(self._with_specs, value))
                found = stored_values(key.path, value) if key.path in _ROWS else {key.path: value}
                for path, item in found.items():
                    self._add(_key(path), item)
            except ConfigError as e:
                problems.append(f"overrides: {e}")
            except WrongValue as e:
                problems.append(f"overrides: {e.at(name)}")
        if problems:
            raise ConfigError(problems)

    def _with_specs(self, table: Any) -> Any:
        """A table of `data.sets`, with a spec in place of each reward's or environment's object."""
        if not isinstance(table, Mapping):
            return table
        paths = {"reward": "rl.reward"} | {key: f"environment.{key}" for key in CODE_KEYS}
        specs = {k: self.objects.specs(path, table[k]) for k, path in paths.items() if k in table}
        if _loses_types(table.get("options")):
            raise WrongValue(f"options cannot hold tuples, or keys that are not text. {_BIND}")
        return {**table, **specs}

    def _add(self, key: Key, value: Any) -> None:
        if key.path in self.values:
            raise ConfigError(f"{key.path} is given twice: keep one")
        if is_too_deep(value):
            raise WrongValue(f"the value is {TOO_DEEP}")
        self.values[key.path] = key.type.accept(self._plain(value, key))
        if key.path == _OPTIONS and _loses_types(value):
            raise WrongValue(f"it cannot hold tuples, or keys that are not text. {_BIND}")

    def _plain(self, value: Any, key: Key) -> Any:
        """`value` in the types of JSON. Raises WrongValue."""
        if value is None or isinstance(value, str | int | float):
            return value
        if isinstance(value, os.PathLike):
            return os.fsdecode(value)
        if isinstance(value, Mapping):
            return {str(name): self._plain(item, key) for name, item in value.items()}
        if isinstance(value, Sequence) and not isinstance(value, bytes):
            return [self._plain(item, key) for item in value]
        if hasattr(value, "tolist"):  # NumPy's and torch's numbers
            return self._plain(value.tolist(), key)
        problem = f"expected {key.type}, but no key can hold a {type(value).__name__}"
        raise WrongValue(f"{problem}. {_BIND}" if key.path == _OPTIONS else problem)


def _loses_types(value: Any) -> bool:
    if isinstance(value, Mapping):
        return any(not isinstance(k, str) or _loses_types(v) for k, v in value.items())
    return isinstance(value, tuple) or (isinstance(value, list) and any(map(_loses_types, value)))


def _dotted(given: Mapping[Any, Any]) -> Iterator[tuple[str, Any]]:
    """Only a section is unpacked. A mapping below it is the value of a key."""
    for name, value in given.items():
        if "." not in str(name) and isinstance(value, Mapping):
            yield from ((f"{name}.{key}", item) for key, item in value.items())
        else:
            yield str(name), value


def _key(name: str) -> Key:
    """Raises ConfigError."""
    schema = load_schema()
    if "." not in name:
        example = next((k.path for k in schema.all_keys() if k.name == name), "training.steps")
        raise ConfigError(f"{name!r} is not of the form section.key, such as {example!r}")
    key, negated = find_key(schema, "--" + name.removeprefix("--"))
    if negated:
        raise ConfigError(f"unknown key {name}; set {key.path} to False")
    return key
