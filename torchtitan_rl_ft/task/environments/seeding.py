"""Seeds, saves and restores the global generators of `random`, NumPy and torch."""

from __future__ import annotations

import contextlib
import importlib
import sys
import zlib
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, PathFinder
from operator import attrgetter
from typing import Any, NamedTuple

from torchtitan_rl_ft.task.plugins.forks import inheritance


class _Functions(NamedTuple):
    seed: str
    save: str
    restore: str


_GENERATORS = {
    "random": _Functions("seed", "getstate", "setstate"),
    "numpy.random": _Functions("seed", "get_state", "set_state"),
    "torch": _Functions("default_generator.manual_seed", "get_rng_state", "set_rng_state"),
}


class _Seeder:
    """An import hook, because a tool may import its library in the middle of an episode."""

    value = 0

    def apply(self, name: str) -> None:
        attrgetter(_GENERATORS[name].seed)(sys.modules[name])(self.value)

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec: Any = PathFinder.find_spec(name, path) if name in _GENERATORS else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module
        spec.loader.exec_module = lambda module: (execute(module), self.apply(name))
        return spec


_SEEDER = _Seeder()


def seed(*key: int) -> None:
    if _SEEDER not in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _SEEDER)
    _SEEDER.value = zlib.crc32(repr(key).encode())
    for name in filter(sys.modules.get, _GENERATORS):
        _SEEDER.apply(name)


def hash_seed() -> str:
    """Stands for the seed that orders this process's sets. It is empty, as in an episode that
    records none, only for a worker's default of PYTHONHASHSEED=0. A script has no such default."""
    return str(hash("seed")) if sys.flags.hash_randomization or inheritance.current else ""


def save() -> dict[str, Any]:
    loaded = filter(sys.modules.get, _GENERATORS)
    return {name: getattr(sys.modules[name], _GENERATORS[name].save)() for name in loaded}


def restore(states: dict[str, Any]) -> None:
    for name, state in states.items():
        getattr(importlib.import_module(name), _GENERATORS[name].restore)(state)


@contextlib.contextmanager
def apart() -> Iterator[None]:
    """For code that runs once in a worker. It draws the same numbers in each, and none of an
    episode's."""
    value, states = _SEEDER.value, save()
    seed()
    try:
        yield
    finally:
        _SEEDER.value = value
        for name in save().keys() - states.keys():
            _SEEDER.apply(name)
        restore(states)
