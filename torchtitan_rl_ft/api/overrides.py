"""Turns the `overrides` of `run` into checked values of keys."""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.command_line import find_key, split_overrides
from torchtitan_rl_ft.config.markers import PLUGIN
from torchtitan_rl_ft.config.schema.keys import Key, load_schema
from torchtitan_rl_ft.config.schema.value_types import WrongValue


class Overrides:
    """Raises ConfigError with every problem."""

    def __init__(self, given: Mapping[str, Any] | Sequence[Any] | None) -> None:
        self.values: dict[str, Any] = {}  # plain JSON, by "section.key"
        self.modules: set[str] = set()  # of the functions that are named as module:name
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
        problems = []
        for name, value in _dotted(given):
            try:
                key = _key(name)
                if key.path in self.values:
                    raise ConfigError(f"{key.path} is given twice: keep one")
                self.values[key.path] = key.type.accept(self._plain(value, key))
            except ConfigError as e:
                problems.append(f"overrides: {e}")
            except WrongValue as e:
                problems.append(f"overrides: {e.at(name)}")
        if problems:
            raise ConfigError(problems)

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
        if PLUGIN in key.markers and callable(value):
            return self._plugin_name(value)
        if hasattr(value, "tolist"):  # NumPy's and torch's numbers
            return self._plain(value.tolist(), key)
        raise WrongValue(f"expected {key.type}, but no key can hold a {type(value).__name__}")

    def _plugin_name(self, function: Any) -> str:
        """The name under which the job's processes can import `function`. Raises WrongValue."""
        if isinstance(function, functools.partial) or not hasattr(function, "__name__"):
            raise WrongValue(
                f"a {type(function).__name__} object cannot be sent to the job's processes. Name "
                'its function or class instead, as in "my_task.py:name?option=value"'
            )
        name, module = function.__name__, inspect.getmodule(function)
        file = getattr(module, "__file__", None)
        importable = file and module is not sys.modules["__main__"]
        if module is None or not importable or getattr(module, name, None) is not function:
            example = name if name.isidentifier() else "name"
            raise WrongValue(
                f"the job's processes cannot import {name}. Define it with `def` or `class` at the "
                "top level of a file other than the running script (in a notebook, start its cell "
                f'with `%%writefile my_task.py`), and pass "my_task.py:{example}"'
            )
        if not module.__package__:
            return f"{os.path.abspath(str(file))}:{name}"
        self.modules.add(module.__name__)
        return f"{module.__name__}:{name}"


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
