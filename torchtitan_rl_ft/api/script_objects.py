"""Names the plug-ins that `run` gets as objects, and stores those that the job cannot import."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import pickle
import re
import sys
import tempfile
from collections import defaultdict
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Any

import cloudpickle

from torchtitan_rl_ft.api.contents import Contents
from torchtitan_rl_ft.api.pickling import Pickler, importable
from torchtitan_rl_ft.api.script_settings import Plugin, ScriptSettings
from torchtitan_rl_ft.config.derived.plugin_spec import SCRIPT, PluginSpec
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.schema.value_types import WrongValue
from torchtitan_rl_ft.plugins.objects import INDEX, REMEDY
from torchtitan_rl_ft.plugins.sources import is_users
from torchtitan_rl_ft.rewards.conventions import uses_environments


class ScriptObjects:
    """Objects that run in one process share a pickle, and so their globals. The others stay
    apart, so that a trainer need not load a reward's model to get its loss."""

    def __init__(self) -> None:
        self.packaged: set[str] = set()  # the modules that a spec names
        self._plugins: list[Plugin] = []
        self._pickles: dict[str, dict[str, Any]] = defaultdict(dict)
        self._sources: dict[str, str] = {}
        if sys.modules[SCRIPT].__name__ == "__mp_main__":  # in a process that the script spawned
            cloudpickle.register_pickle_by_value(sys.modules[SCRIPT])

    def specs(self, key: str, value: Any) -> Any:
        """The value of a plug-in key, with a spec in place of each object. Raises WrongValue."""
        several = isinstance(value, list | tuple)
        items = list(value) if several else [value]
        found = {i: item for i, item in enumerate(items) if _is_plugin(key, item)}
        by_name = all(map(importable, found.values()))  # all or none, to keep them in one worker
        for i, item in found.items():
            items[i] = self._imported(item) if by_name else self._pickled(key, item)
        return items if several else items[0]

    @property
    def has_pickles(self) -> bool:
        return bool(self._pickles)

    @contextlib.contextmanager
    def stored(self, named: Mapping[str, list[PluginSpec]]) -> Generator[str]:
        """A private folder for plugins/objects.py. It also has the script's settings for the job's
        plug-ins, which are `named` by key. Raises ConfigError."""
        in_files = [
            Plugin(spec, _process(key, None), {spec.name})
            for key, specs in named.items()
            for spec in specs
            if not spec.is_object
        ]
        settings = ScriptSettings([*self._plugins, *in_files])
        with tempfile.TemporaryDirectory(prefix="torchtitan-objects-") as folder:
            self._write(Path(folder), settings)
            yield folder

    def _write(self, folder: Path, settings: ScriptSettings) -> None:
        folders = dict.fromkeys(map(os.path.abspath, sys.path))
        index = {
            "python": sys.implementation.cache_tag,
            "folders": [each for each in folders if os.path.exists(each) and is_users(each)],
            "files": {
                name: f"{at}.pickle" for at, named in self._pickles.items() for name in named
            },
            "sources": self._sources,
            "settings": settings.write(folder),
        }
        (folder / INDEX).write_text(json.dumps(index, indent=1))
        for process, named in self._pickles.items():
            try:
                with open(folder / f"{process}.pickle", "wb") as stream:
                    Pickler(stream, settings.shared(process)).write(named)
            except pickle.PicklingError as e:
                raise ConfigError(f"overrides: {', '.join(named)}: {e}. {REMEDY}") from e

    def _imported(self, function: Any) -> str:
        module = sys.modules[function.__module__]
        if not module.__package__:
            return f"{os.path.abspath(str(module.__file__))}:{function.__name__}"
        self.packaged.add(module.__name__)
        return f"{module.__name__}:{function.__name__}"

    def _pickled(self, key: str, value: Any) -> str:
        name, number = _name(value), 1
        while name in self._sources:
            number += 1
            name = f"{_name(value)}_{number}"
        try:
            contents = Contents(name, value)
        except pickle.PicklingError as e:
            raise WrongValue(f"cannot send {name} to the job: {e}. {REMEDY}") from e
        modules = sorted(m for m in contents.modules if all(map(str.isidentifier, m.split("."))))
        spec, process = PluginSpec(SCRIPT, name, {}), _process(key, value)
        self._plugins.append(Plugin(spec, process, contents.names, contents.modules, contents.code))
        self._sources[name] = "\nimport ".join([f"# {contents.digest}", *modules])
        self._pickles[process][name] = value
        return f"{SCRIPT}:{name}"


def _is_plugin(key: str, value: Any) -> bool:
    factories = key == "environment.factory" and isinstance(value, dict)
    return callable(value) or factories or (key == "rl.data_source" and hasattr(value, "next"))


def _name(value: Any) -> str:
    """As in TRL: that of the function, of a partial's function, or of an instance's class."""
    while isinstance(value, functools.partial) and not hasattr(value, "__name__"):
        value = value.func
    name = str(getattr(value, "__name__", type(value).__name__))
    return re.sub(r"\W|^(?=\d)", "_", name.strip("<>"))


def _process(key: str, value: Any) -> str:
    if key.startswith("environment.") or (
        key == "rl.reward" and value is not None and uses_environments(value)
    ):
        return "environment"
    return {"rl.reward": "rewards", "rl.loss_function": "trainer"}.get(key, "rollout")
