"""Names the plug-ins that `run` gets as objects, and makes all plug-ins available to the job."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import pickle
import re
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable
from pathlib import Path
from typing import Any

import cloudpickle

from torchtitan_rl_ft.cli.api import contents
from torchtitan_rl_ft.cli.api.copying import Copier
from torchtitan_rl_ft.cli.api.job_process import IN_JOB_ENV, Hosts
from torchtitan_rl_ft.cli.api.pickling import importable
from torchtitan_rl_ft.cli.api.script_modules import ScriptModules
from torchtitan_rl_ft.config.derived.plugin_spec import SCRIPT, PluginSpec, split_library
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.value_types import WrongValue
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.job import user_code
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.forks.script import ForkServer, ScriptFork
from torchtitan_rl_ft.task.plugins.objects import INDEX, REMEDY, Script
from torchtitan_rl_ft.task.plugins.sources import is_users
from torchtitan_rl_ft.task.rewards.conventions import uses_environments
from torchtitan_rl_ft.task.rewards.in_script.host import RewardHost
from torchtitan_rl_ft.task.rewards.weighted import allows_overlap

Plugins = list[tuple[str, PluginSpec]]
"""Each with its key."""

Digests = dict[tuple[str, str], Any]
"""The entries of the index's "sources" and "values"."""

_before_jobs: dict[tuple[tuple[str, str], str], Any] = {}
"""By an entry and its JSON after a job, what it was before."""

_bytecode: dict[str, str] = {}
"""By a digest, that of the bytecode, as the object was before this process's jobs."""

_REWARD = "rl.reward"
_PROCESSES = {"rl.loss_function": "trainer"}
_OFF_THE_GPU = (
    "A fork of the script cannot use that. Load it on first use, in a function with "
    "@functools.cache, and keep the script off the GPU"
)


class ScriptObjects:
    def __init__(self) -> None:
        self.packaged: set[str] = set()  # the modules that a spec names
        self._passed: dict[str, Any] = {}  # the objects without a module, by name
        self._contents: dict[str, contents.Contents] = {}
        self._originals: dict[str, tuple[str, Any]] = {}  # by a digest, a name and its value
        self._rewards: dict[int, str] = {}  # the specs of earlier sets' rewards, by their ids
        self._specs: Plugins = []  # of all objects
        self._modules: dict[str, str] = {}  # the script's name for a spec's location
        if sys.modules[SCRIPT].__name__ == "__mp_main__":  # in a process that the script spawned
            cloudpickle.register_pickle_by_value(sys.modules[SCRIPT])

    def specs(self, key: str, value: Any) -> Any:
        """The value of a plug-in key, with a spec in place of each object. Raises WrongValue."""
        several = isinstance(value, list | tuple)
        items = list(value) if several else [value]
        found = {i: item for i, item in enumerate(items) if _is_plugin(key, item)}
        by_name = all(map(importable, found.values()))  # a resume must find the same specs
        for i, item in found.items():
            items[i] = self._imported(item) if by_name else self._named(key, item)
            self._specs.append((key, PluginSpec.parse(items[i])))
        if key == _REWARD:  # sets that share a function also share its metrics
            self._rewards |= {id(item): items[i] for i, item in found.items() if not by_name}
        return items if several else items[0]

    @property
    def has_any(self) -> bool:
        return not all(loading.is_built_in(spec) for _, spec in self._specs)

    @contextlib.contextmanager
    def served(
        self, job: Resolved | None, needs_bytecode: Callable[[], bool]
    ) -> Generator[tuple[str, Hosts]]:
        """A private folder for task/plugins/objects.py, and the hosts that the job needs. `job` is
        None if it could not be resolved here. `needs_bytecode` tells whether its run may have the
        digests of bytecode. Raises ConfigError."""
        named = user_code.plugins(job) if job else {}
        plugins = [(key, spec) for key, specs in named.items() for spec in specs] or self._specs
        plugins = [(key, spec) for key, spec in plugins if not loading.is_built_in(spec)]
        environments = job.sections.environments.values() if job else ()
        elsewhere = next((each for each in environments if each.python), None)
        forks_environment = job is None or not all(each.python for each in environments)
        has_rewards = any(key == _REWARD for key, _ in plugins)
        forks_rewards = has_rewards and job is not None and allows_overlap(job.sections.rl)
        self._require_no_gpu(p for p in plugins if forks_rewards or p[0] != _REWARD)
        modules = ScriptModules([spec for _, spec in plugins])
        for _, spec in plugins:
            if not spec.is_object and (name := modules.of(spec)):
                self._modules.setdefault(spec.location, name)
        script, forks, rewards = Script(self._passed, self._modules), None, None
        with contextlib.ExitStack() as stack:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="torchtitan-objects-"))
            if forks_environment or forks_rewards:
                forks = stack.enter_context(contextlib.closing(ForkServer(folder, script)))
            digests = _unspoiled(self._digests(plugins, modules, self._contents))
            of_bytecode = self._of_bytecode(digests) if digests and needs_bytecode() else {}
            self._store(Path(folder), plugins, modules, digests, of_bytecode, elsewhere)
            if has_rewards and not forks_rewards:
                stack.callback(self._note_effects, plugins, digests)
                rewards = stack.enter_context(contextlib.closing(RewardHost(folder, script)))
            yield folder, Hosts(forks, rewards)

    def _require_no_gpu(self, plugins: Iterable[tuple[str, PluginSpec]]) -> None:
        for key, spec in plugins:
            if spec.is_object and (found := self._contents.get(spec.name)) and found.on_device:
                problem = f"cannot send {spec.name} to the job: {found.on_device}"
                raise ConfigError(f"{key}: {problem}. {_OFF_THE_GPU}")

    def _note_effects(self, plugins: Plugins, before: Digests) -> None:
        """The script's next call must not take what rewards do to its variables for an edit."""
        now = {name: contents.of_uncopied(name, value) for name, value in self._passed.items()}
        after = self._digests(plugins, ScriptModules([spec for _, spec in plugins]), now)
        for key in after.keys() & before.keys():
            _before_jobs[key, json.dumps(after[key], sort_keys=True)] = before[key]

    def _store(
        self,
        folder: Path,
        plugins: Plugins,
        modules: ScriptModules,
        digests: Digests,
        of_bytecode: dict[str, str],
        elsewhere: EnvironmentSection | None,
    ) -> None:
        """`elsewhere` is an environment that has its own interpreter, and so needs copies too."""
        index: dict[str, Any] = {
            "python": sys.implementation.cache_tag,
            "sources": {},
            "values": {},
            "bytecode": of_bytecode,
        }
        for (part, name), digest in digests.items():
            index[part][name] = digest
        copied = [
            (key, spec)
            for key, spec in plugins
            if elsewhere or not _is_uncopied(key)
            if self._has_imported(spec) or modules.among(modules.reached([spec]))
        ]
        if elsewhere and split_library(elsewhere.factory)[0] and elsewhere.key in dict(copied):
            raise ConfigError(
                f"environment.python must import {elsewhere.factory} afresh, without what the "
                "script has set there. Keep that code in files that the script does not import"
            )

        def write() -> None:
            (folder / INDEX).write_text(json.dumps(index | self._copy(folder, copied)))

        if all(self._has_imported(spec) for _, spec in copied):
            write()
        else:
            _in_fork(write)

    def _digests(
        self, plugins: Plugins, modules: ScriptModules, passed: dict[str, contents.Contents]
    ) -> Digests:
        found: Digests = {}
        for name, each in passed.items():
            found["sources", name] = stub = _stub(each)
            self._originals[stub] = name, self._passed[name]
        for _, spec in plugins:
            values = modules.values(spec, passed.get(spec.name) if spec.is_object else None)
            found["values", spec.key] = digests = {}
            for name, value in values.items():
                digests[name] = contents.of_uncopied(name, value).digest
                self._originals[digests[name]] = name, value
        return found

    def _of_bytecode(self, digests: Digests) -> dict[str, str]:
        """By each of the `digests`, that of the object's bytecode, which stored runs may have."""
        found = {}
        for (part, _), entry in digests.items():
            for digest in [entry] if part == "sources" else entry.values():
                if digest not in _bytecode:
                    own = contents.of_uncopied(*self._originals[digest], bytecode=True)
                    _bytecode[digest] = (
                        _text(own.digest, own.modules) if part == "sources" else own.digest
                    )
                found[digest] = _bytecode[digest]
        return found

    def _copy(self, folder: Path, plugins: Plugins) -> dict[str, Any]:
        """Write the pickles, and return their part of the index. Those of one process share a
        pickle, and so their variables. A trainer need not load a data source to get its loss."""
        pickles: dict[str, dict[str, Any]] = defaultdict(dict)
        copies: dict[str, str] = {}
        roots: dict[str, list[PluginSpec]] = defaultdict(list)  # where a pickle's imports begin
        for key, spec in plugins:
            text = f"{spec.location}:{spec.name}"
            value = self._value_of(key, spec)
            if value is None or (key == _REWARD and not uses_environments(value)):
                continue  # the job reports a missing name; such a reward needs no copy
            name = spec.name if spec.is_object else copies.setdefault(text, text)
            process = "environment" if _is_uncopied(key) else _PROCESSES.get(key, "rollout")
            pickles[process][name] = value
            imported = self._contents[name].modules if spec.is_object else ()
            roots[process] += [spec, *(PluginSpec(module, "", {}) for module in imported)]
        modules = ScriptModules([spec for _, spec in plugins])  # with those just imported
        for process, named in pickles.items():
            try:
                with open(folder / f"{process}.pickle", "wb") as stream:
                    copier = Copier(stream, modules.own)
                    copier.include(*modules.for_late_imports(roots[process]))
                    copier.write(named)
            except pickle.PicklingError as e:
                raise ConfigError(f"cannot copy {', '.join(named)}: {e}. {REMEDY}") from e
        files = {name: f"{at}.pickle" for at, named in pickles.items() for name in named}
        searched = dict.fromkeys(map(os.path.abspath, sys.path))
        folders = [each for each in searched if os.path.exists(each) and is_users(each)]
        return {"files": files, "copies": copies, "folders": folders}

    def _has_imported(self, spec: PluginSpec) -> bool:
        return spec.is_object or spec.location in self._modules

    def _value_of(self, key: str, spec: PluginSpec) -> Any:
        if spec.is_object:
            return self._passed.get(spec.name)
        if spec.location in self._modules:
            return getattr(sys.modules[self._modules[spec.location]], spec.name, None)
        where = f"{key} = '{spec.location}:{spec.name}'"
        return getattr(loading.import_module(where, spec.location), spec.name, None)

    def _imported(self, function: Any) -> str:
        module = sys.modules[function.__module__]
        location = module.__name__ if module.__package__ else os.path.abspath(str(module.__file__))
        if module.__package__:
            self.packaged.add(location)
        self._modules[location] = function.__module__
        return f"{location}:{function.__name__}"

    def _named(self, key: str, value: Any) -> str:
        if key == _REWARD and (shared := self._rewards.get(id(value))):
            return shared
        name, number = _name(value), 1
        while name in self._passed:
            number += 1
            name = f"{_name(value)}_{number}"
        digest = contents.of_uncopied if _is_uncopied(key) else contents.Contents
        try:
            self._contents[name] = digest(name, value)
        except pickle.PicklingError as e:
            raise WrongValue(f"cannot send {name} to the job: {e}. {REMEDY}") from e
        self._passed[name] = value
        return f"{SCRIPT}:{name}"


def _unspoiled(digests: Digests) -> Digests:
    """Without what the rewards of this process's earlier jobs have changed."""
    return {
        key: _before_jobs.get((key, json.dumps(digest, sort_keys=True)), digest)
        for key, digest in digests.items()
    }


def _in_fork(work: Callable[[], None]) -> None:
    """For work that imports the user's files. A notebook's next call must read them again. Raises
    ConfigError."""
    with tempfile.TemporaryFile() as result:

        def main(_: object) -> None:
            os.environ[IN_JOB_ENV] = "1"
            signal.pthread_sigmask(signal.SIG_SETMASK, ())
            try:
                work()
            except ConfigError as e:
                os.pwrite(result.fileno(), pickle.dumps(e.problems), 0)
            else:
                os.pwrite(result.fileno(), pickle.dumps([]), 0)

        with contextlib.closing(ScriptFork(main, [])) as fork:
            fork.has_ended(None)
        found = result.read()
    problems = pickle.loads(found) if found else ["importing a plug-in has ended its process"]
    if problems:
        raise ConfigError(problems)


def _stub(found: contents.Contents) -> str:
    """Python text that stands for an object: its digest and its imports."""
    return _text(found.digest, (m for m in found.modules if not contents.is_standard(m)))


def _text(digest: str, modules: Iterable[str]) -> str:
    names = sorted(m for m in modules if all(map(str.isidentifier, m.split("."))))
    return "\nimport ".join([f"# {digest}", *names])


def _is_uncopied(key: str) -> bool:
    return key == _REWARD or key.startswith("environment.")


def _is_plugin(key: str, value: Any) -> bool:
    factories = key == "environment.factory" and isinstance(value, dict)
    return callable(value) or factories or (key == "rl.data_source" and hasattr(value, "next"))


def _name(value: Any) -> str:
    """As in TRL: that of the function, of a partial's function, or of an instance's class."""
    while isinstance(value, functools.partial) and not hasattr(value, "__name__"):
        value = value.func
    name = str(getattr(value, "__name__", type(value).__name__))
    return re.sub(r"\W|^(?=\d)", "_", name.strip("<>"))
