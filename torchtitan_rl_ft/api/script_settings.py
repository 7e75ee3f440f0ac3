"""Collects what a script has set for its plug-ins, for plugins/settings.py to restore.

A worker imports the user's modules afresh. To learn what it would lack, a new process imports them
too, and only what differs from the script is stored. So a key, a client or a model that a module
makes when it is imported is never copied.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

from xxhash import xxh3_128

from torchtitan_rl_ft.api import code_use, script_environment
from torchtitan_rl_ft.api.changes import Changes, refusal
from torchtitan_rl_ft.api.differences import Comparison, reached
from torchtitan_rl_ft.api.pickling import is_own_module
from torchtitan_rl_ft.api.variables import Graph, Kind, fresh_graph
from torchtitan_rl_ft.config.derived.plugin_spec import SCRIPT, PluginSpec
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.host.stderr import say
from torchtitan_rl_ft.plugins import places
from torchtitan_rl_ft.plugins.loading import is_built_in
from torchtitan_rl_ft.plugins.objects import CHANGES
from torchtitan_rl_ft.plugins.sources import Sources
from torchtitan_rl_ft.supervisor.library_env import PER_PROCESS


@dataclass
class Plugin:
    spec: PluginSpec
    process: str
    """The kind of process that runs it."""

    modules: set[str] = field(default_factory=set)
    """Those that an object of the script refers to."""

    code: list[CodeType] = field(default_factory=list)
    """That of such an object."""


@dataclass
class _Group:
    """Plug-ins that share a process and a module, and so their variables."""

    plugins: list[Plugin]
    modules: set[str]
    changes: Changes | None = None
    found: Comparison | None = None


class ScriptSettings:
    def __init__(self, plugins: list[Plugin]) -> None:
        """Raises ConfigError with each variable that cannot be sent."""
        plugins = [plugin for plugin in plugins if not is_built_in(plugin.spec)]
        self._loaded = _modules_by_file()
        named = (p.spec.location for p in plugins if not (p.spec.is_file or p.spec.is_object))
        self._graph = Graph({location.partition(".")[0] for location in named})
        self._groups = self._grouped(plugins)
        if self._graph.modules:
            self._compare()

    def shared(self, process: str) -> dict[int, places.Path]:
        """The places of the modules' objects, by id. A script's object in `process` that holds one
        gets the module's, and no copy."""
        found: dict[int, places.Path] = {}
        for group in self._groups:
            has_objects = any(p.spec.is_object and p.process == process for p in group.plugins)
            if has_objects and group.found and group.changes:
                sent = {node: at for at, node in group.changes.sent.items() if node}
                for node, path in (sent | group.found.paired).items():
                    is_definition = isinstance(node.value, type | FunctionType | ModuleType)
                    if node.kind in (Kind.OPEN, Kind.WHOLE) and not is_definition:
                        found[id(node.value)] = path
        return found

    def write(self, folder: Path) -> dict[str, Any]:
        """Write the changes, and return their part of the index."""
        secrets, is_set = script_environment.secrets(), script_environment.set_since_start()
        in_script = code_use.mentioned(code_use.of_script(())) if is_set and self._groups else set()
        groups, names, values = [], set[str](), defaultdict(list)
        environment = {name: os.environ[name] for name in is_set & in_script - {*secrets}}
        needed = is_set & {*secrets} if self._groups else set()
        for number, group in enumerate(self._groups):
            entry = self._entry(group, folder, f"{CHANGES}{number}.pickle", secrets)
            text = self._text(group)
            files = (_sources_of(p.spec).values() for p in group.plugins if not p.spec.is_object)
            unimported = b"".join(source for some in files for source in some).decode("latin-1")
            read = {*re.findall(r"""["'](\w+)["']""", text + unimported)} & os.environ.keys()
            own = {name: os.environ[name] for name in read & is_set - {*secrets}}
            environment |= own
            needed |= read - PER_PROCESS
            edits: list[Any] = sorted(own.items())
            if (arguments := script_environment.arguments_read_by(text)) is not None:
                entry["arguments"] = arguments
                edits += arguments[1:]
            if group.found and group.changes:
                edits += sorted((places.describe(at), d) for at, d in group.changes.digests.items())
                names.update(places.describe(at[:2]) for at in group.changes.sent)
                for at, digest in (*group.found.equal, *group.changes.digests.items()):
                    values[places.describe(at[:2])].append((places.describe(at), digest))
            groups.append(entry | {"digest": _digest(edits) if edits else ""})
        return {
            "groups": groups,
            "names": sorted({*names, *environment}),
            "values": {name: _digest(sorted({*parts})) for name, parts in values.items()},
            "environment": environment,
            "unkept": sorted(needed - {*environment}),
            "levels": script_environment.logging_levels(),
        }

    def _entry(
        self, group: _Group, folder: Path, file: str, secrets: dict[str, str]
    ) -> dict[str, Any]:
        is_needed = bool(group.changes and group.changes.sent)
        if group.changes and is_needed:
            with open(folder / file, "wb") as stream:
                group.changes.write(stream, secrets)
        named = {p.spec.key: self._module_of(p.spec) for p in group.plugins}
        stems = (Path(p.spec.location).stem for p in group.plugins if p.spec.is_file)
        return {
            "named": named,
            "modules": self._files(group.modules),
            "file": file if is_needed else "",
            "loggers": sorted({SCRIPT, *group.modules, *stems}),
            "in_trainer": group.plugins[0].process == "trainer",
        }

    def _grouped(self, plugins: list[Plugin]) -> list[_Group]:
        groups: list[_Group] = []
        for plugin in plugins:
            new = _Group([plugin], self._reach(plugin))
            for group in [g for g in groups if g.plugins[0].process == plugin.process]:
                both_objects = plugin.spec.is_object and any(
                    p.spec.is_object for p in group.plugins
                )
                if both_objects or group.modules & new.modules:
                    groups.remove(group)
                    new = _Group(group.plugins + new.plugins, group.modules | new.modules)
            groups.append(new)
        return groups

    def _reach(self, plugin: Plugin) -> set[str]:
        """The user's modules that the script has imported, and that the plug-in can reach."""
        pending = [*plugin.modules, self._module_of(plugin.spec)]
        pending += [] if plugin.spec.is_object else self._imported_by(plugin.spec)
        found, seen = set[str](), set()
        for name in pending:  # the list grows
            if name not in found and self._graph.is_own(name):
                found.add(name)
                nodes = reached([self._graph.add(name)], seen)
                pending += sorted({module for node in nodes for module in node.modules})
                file = str(sys.modules[name].__file__)
                pending += self._imported_by(PluginSpec(name if "." in name else file, "", {}))
        return found

    def _imported_by(self, spec: PluginSpec) -> Iterator[str]:
        files = map(os.path.realpath, _sources_of(spec))
        return (self._loaded[file] for file in files if file in self._loaded)

    def _module_of(self, spec: PluginSpec) -> str:
        """The script's name for the module of a spec. Empty if it has not imported that file."""
        if spec.is_file:
            return self._loaded.get(os.path.realpath(spec.location), "")
        return "" if spec.is_object else spec.location

    def _files(self, modules: Any) -> dict[str, str]:
        """In the order of the script's imports."""
        names = [name for name in [*sys.modules] if name in modules]
        return {name: os.path.abspath(str(sys.modules[name].__file__)) for name in names}

    def _compare(self) -> None:
        files, packages = self._files(self._graph.modules), self._graph.packages
        fresh = fresh_graph(files, packages, quiet=True)
        # With the script's own output, so that what depends on a terminal differs between the two.
        again = functools.cache(lambda: fresh_graph(files, packages, quiet=False))
        warnings = {
            name: f"{name} cannot be imported afresh ({error})"
            for name, error in fresh.errors.items()
        }
        problems: dict[str, str] = {}
        for group in self._groups:
            group.modules -= fresh.errors.keys()
            names = {plugin.spec.name for plugin in group.plugins if not plugin.spec.is_object}
            code = [each for plugin in group.plugins for each in plugin.code]
            group.found = Comparison(self._graph, fresh, sorted(group.modules), names, code)
            group.changes = Changes(group.found, self._graph, fresh, again)
            warnings |= group.changes.warnings
            problems |= group.changes.problems
        if problems:
            raise ConfigError(map(refusal, problems.values()))
        for cause in warnings.values():
            say(f"warning: {cause}, so the job does not get the script's state of it")

    def _text(self, group: _Group) -> str:
        """The source of the modules, and the words of the script's objects."""
        words = code_use.mentioned(code for plugin in group.plugins for code in plugin.code)
        texts = [f"'{word}'" for word in words]
        for file in self._files(group.modules).values():
            with contextlib.suppress(OSError):
                texts.append(Path(file).read_text(errors="replace"))
        return "\n".join(texts)


def _sources_of(spec: PluginSpec) -> dict[str, bytes]:
    """Its file and all that it imports, also inside a function."""
    code = Sources()
    code.add(spec)
    return code.files


def _modules_by_file() -> dict[str, str]:
    own = ((name, module) for name, module in [*sys.modules.items()] if is_own_module(module))
    return {
        os.path.realpath(str(m.__file__)): name for name, m in own if m is not sys.modules[SCRIPT]
    }


def _digest(parts: list[Any]) -> str:
    return xxh3_128(ascii(parts).encode()).hexdigest()
