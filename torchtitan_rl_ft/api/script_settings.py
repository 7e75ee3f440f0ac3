"""Collects what a script has set for its plug-ins, for plugins/settings.py to restore.

A worker imports the user's modules afresh. To learn what it would lack, a new process imports them
too, and only what differs from the script is stored. So a key, a client or a model that a module
makes when it is imported is never copied.
"""

from __future__ import annotations

import functools
import os
import sys
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

from torchtitan_rl_ft.api import code_use, script_environment
from torchtitan_rl_ft.api.changes import Changes, digest, refusal
from torchtitan_rl_ft.api.differences import Comparison, Reading, reached
from torchtitan_rl_ft.api.pickling import is_own_module
from torchtitan_rl_ft.api.variables import CACHED_RESULT, Graph, Kind, Node, fresh_graph
from torchtitan_rl_ft.config.derived.plugin_spec import SCRIPT, PluginSpec
from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.host.stderr import say
from torchtitan_rl_ft.plugins import places
from torchtitan_rl_ft.plugins.loading import is_built_in
from torchtitan_rl_ft.plugins.objects import CHANGES
from torchtitan_rl_ft.plugins.sources import Sources


@dataclass
class Plugin:
    spec: PluginSpec
    process: str
    """The kind of process that runs it."""

    names: set[str]
    """The functions and classes of modules that it consists of."""

    modules: set[str] = field(default_factory=set)
    """Those that an object of the script refers to."""

    code: list[CodeType] = field(default_factory=list)
    """That of such an object."""

    sources: Sources = field(default_factory=Sources)


@dataclass
class _Group:
    """Plug-ins that share their variables, with the script's modules that they can reach."""

    plugins: list[Plugin]
    modules: set[str]

    @property
    def code(self) -> list[CodeType]:
        return [code for plugin in self.plugins for code in plugin.code]

    def reading(self, script: Graph) -> Reading:
        names = {name for plugin in self.plugins for name in plugin.names}
        return Reading(script, sorted(self.modules), names, self.code)

    def shares_with(self, plugin: Plugin, modules: set[str]) -> bool:
        beside = [other.spec for other in self.plugins if other.process == plugin.process]
        if any(other.spec.key == plugin.spec.key for other in self.plugins):
            return True
        if plugin.spec.is_object and any(spec.is_object for spec in beside):
            return True
        return bool(beside and self.modules & modules)


class ScriptSettings:
    def __init__(self, plugins: list[Plugin]) -> None:
        """Raises ConfigError with each variable that cannot be sent."""
        plugins = [plugin for plugin in plugins if not is_built_in(plugin.spec)]
        named = [plugin for plugin in plugins if not plugin.spec.is_object]
        for plugin in named:
            plugin.sources.add(plugin.spec)
        packages = {p.spec.location.partition(".")[0] for p in named if not p.spec.is_file}
        self._graph = Graph(packages, _name_of_script(named))
        self._by_file = {
            os.path.realpath(str(self._graph.module(name).__file__)): name
            for name in (self._graph.script_name, *sys.modules)
            if self._graph.is_own(name) and is_own_module(self._graph.module(name))
        }
        self._groups: list[_Group] = []
        for plugin in plugins:
            self._add(plugin)
        self._changes = self._compare()

    def shared(self, process: str) -> dict[int, places.Path]:
        """The places of the modules' objects, by id. A script's object in `process` that holds one
        gets the module's, and no copy."""
        found: dict[int, places.Path] = {}
        for group, changes in zip(self._groups, self._changes, strict=True):
            if any(plugin.spec.is_object and plugin.process == process for plugin in group.plugins):
                sent = {node: at for at, node in changes.sent.items() if node}
                for node, path in (sent | changes.found.paired).items():
                    is_definition = isinstance(node.value, type | FunctionType | ModuleType)
                    if node.kind in (Kind.OPEN, Kind.WHOLE) and not is_definition:
                        found[id(node.value)] = path
        return found

    def write(self, folder: Path) -> dict[str, Any]:
        """Write the changes, and return their part of the index."""
        environment, entries = script_environment.Environment(), []
        changed, values = set[str](), defaultdict(set)
        for number, (group, changes) in enumerate(zip(self._groups, self._changes, strict=True)):
            file = f"{CHANGES}{number}.pickle" if changes.sent else ""
            if file:
                with open(folder / file, "wb") as stream:
                    changes.write(stream, environment.secrets)
            entries.append(self._entry(group, changes, environment) | {"file": file})
            changed.update(places.describe(at[:2]) for at in changes.sent)
            for at, value in (*changes.found.equal, *changes.digests.items()):
                values[places.describe(at[:2])].add((places.describe(at), value))
        kept, unkept = environment.divided() if entries else ({}, [])
        return {
            "groups": entries,
            "names": sorted({*changed, *kept}),
            "values": {name: digest(sorted(parts)) for name, parts in values.items()},
            "environment": kept,
            "unkept": unkept,
            "levels": script_environment.logging_levels(),
        }

    def _entry(
        self, group: _Group, changes: Changes, environment: script_environment.Environment
    ) -> dict[str, Any]:
        words = " ".join(f"'{word}'" for word in code_use.mentioned(group.code))
        texts = {
            os.path.realpath(file): source.decode("latin-1")
            for plugin in group.plugins
            for file, source in plugin.sources.files.items()
        }
        text = " ".join([words, *texts.values()])
        arguments = script_environment.arguments_read_by(text)
        # The other files are guesses about an import by a computed name, such as the script itself.
        lists = (files for plugin in group.plugins for files in plugin.sources.imported.values())
        imported = {*self._by_file, *(os.path.realpath(file) for files in lists for file in files)}
        certain = " ".join([words, *(texts[file] for file in texts.keys() & imported)])
        edits = [
            *environment.read_by(text),
            *script_environment.arguments_read_by(certain)[1:],
            *sorted((places.describe(at), value) for at, value in changes.digests.items()),
        ]
        stems = (Path(plugin.spec.location).stem for plugin in group.plugins if plugin.spec.is_file)
        return {
            "named": {plugin.spec.key: self._module_of(plugin.spec) for plugin in group.plugins},
            "modules": self._files(group.modules),
            "arguments": arguments,
            "loggers": sorted({SCRIPT, *group.modules, *stems}),
            "digest": digest(edits) if edits else "",
        }

    def _add(self, plugin: Plugin) -> None:
        modules = self._reach(plugin)
        joined = _Group([plugin], modules)
        for group in [group for group in self._groups if group.shares_with(plugin, modules)]:
            self._groups.remove(group)
            joined = _Group(group.plugins + joined.plugins, group.modules | joined.modules)
        self._groups.append(joined)

    def _reach(self, plugin: Plugin) -> set[str]:
        """The user's modules that the script has imported, and that the plug-in can reach through
        a variable, or through an import statement, which may be inside a function."""
        found, seen = set[str](), set[Node]()
        named = {*plugin.modules, self._module_of(plugin.spec)}
        while True:
            named |= {self._by_file.get(os.path.realpath(f), "") for f in plugin.sources.files}
            new = self._files(set(filter(self._graph.is_own, named)) - found)
            if not new:
                return found
            for name, file in new.items():
                found.add(name)
                named.update(m for n in reached([self._graph.add(name)], seen) for m in n.modules)
                if file not in plugin.sources.files:
                    plugin.sources.add(PluginSpec(name if "." in name else file, "", {}))

    def _module_of(self, spec: PluginSpec) -> str:
        """The script's name for the module of a spec. Empty if it has not imported that file."""
        if spec.is_file:
            return self._by_file.get(os.path.realpath(spec.location), "")
        return "" if spec.is_object else spec.location

    def _files(self, modules: Collection[str]) -> dict[str, str]:
        """In the order of the script's imports."""
        names = [name for name in (*sys.modules, self._graph.script_name) if name in modules]
        return {name: os.path.abspath(str(self._graph.module(name).__file__)) for name in names}

    def _compare(self) -> list[Changes]:
        """For each group. Raises ConfigError."""
        script, files = self._graph, self._files(self._graph.modules)
        read = (node for group in self._groups for node in group.reading(script).nodes)
        called = {node.label for node in read if CACHED_RESULT in node.parts}
        # If the script seeds a generator, what an import draws from it is a setting.
        seeded = code_use.seeded(code_use.of_script(without=files) if files else ())
        imported = functools.partial(fresh_graph, files, script.packages, seeded, called)
        fresh = imported(quiet=True) if files else script
        # This one prints, so that what depends on a terminal differs between the two.
        again = functools.cache(lambda: imported(quiet=False))
        found, problems = [], {}
        warnings = {
            name: f"{name} cannot be imported afresh ({e})" for name, e in fresh.errors.items()
        }
        for group in self._groups:
            group.modules -= fresh.errors.keys()
            comparison = Comparison(script, fresh, group.reading(script))
            found.append(Changes(comparison, script, fresh, again))
            self._require_imports(group, found[-1], fresh.errors)
            warnings |= found[-1].warnings
            problems |= found[-1].problems
        if problems:
            raise ConfigError(map(refusal, problems.values()))
        for cause in warnings.values():
            say(f"warning: {cause}, so the job does not get the script's state of it")
        return found

    def _require_imports(self, group: _Group, changes: Changes, errors: dict[str, str]) -> None:
        """Raises ConfigError if a plug-in's module may need a setting while it is imported."""
        needed = {m for p in group.plugins for m in (*p.modules, self._module_of(p.spec))}
        failed = sorted(needed & errors.keys())
        if failed and changes.sent:
            names = sorted({places.describe(place[:2]) for place in changes.sent})
            raise ConfigError(
                f"{failed[0]} cannot be imported in a new process: {errors[failed[0]]}. A worker "
                f"imports it before it gets the script's {listed(names)}. Read settings inside "
                "your functions, or give them defaults with which the import works"
            )


def _name_of_script(plugins: list[Plugin]) -> str:
    """The name under which the job imports the script itself, if a spec names it. Else empty."""
    own = os.path.realpath(vars(sys.modules[SCRIPT]).get("__file__") or "")
    for plugin in plugins:
        if own in map(os.path.realpath, plugin.sources.named[plugin.spec.key][:1]):
            name = Path(own).stem if plugin.spec.is_file else plugin.spec.location
            return "" if name in sys.modules else name
    return ""
