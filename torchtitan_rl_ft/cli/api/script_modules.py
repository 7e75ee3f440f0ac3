"""Finds the modules that a script shares with its plug-ins, and what it has set there."""

from __future__ import annotations

import contextlib
import inspect
import linecache
import os
import re
import sys
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from torchtitan_rl_ft.cli.api import contents
from torchtitan_rl_ft.cli.api.copying import words_of
from torchtitan_rl_ft.cli.api.pickling import importable, is_own_module
from torchtitan_rl_ft.config.derived.plugin_spec import SCRIPT, PluginSpec
from torchtitan_rl_ft.task.plugins.loading import file_of
from torchtitan_rl_ft.task.plugins.sources import Sources, is_users

_SECRET = re.compile(r"(KEY|TOKEN|SECRET|PASSWORD|PASS|AUTH|CREDENTIALS)$", re.IGNORECASE)


class ScriptModules:
    def __init__(self, specs: list[PluginSpec]) -> None:
        """`specs` are the job's plug-ins."""
        named = {os.path.abspath(s.location) if s.is_file else s.location for s in specs}
        self._files: dict[str, str] = {}  # of the user's modules, and of the script
        for name, module in [*sys.modules.items()]:
            file = file_of(module)
            if file and (is_users(file, name) or named & {name, file}):
                self._files[name] = os.path.realpath(file)
        self.own = {
            name
            for name in self._files
            if sys.modules[name] is not sys.modules[SCRIPT] and sys.modules[name].__name__ == name
        }
        """The user's modules. One that holds a plug-in counts, even if it is installed."""
        self._sources, self._script = Sources(), _text_of_script()

    def of(self, spec: PluginSpec) -> str:
        """The script's name for the module of a plug-in. Empty if it has not imported that."""
        if not spec.is_file and spec.location in sys.modules:
            return spec.location
        named = self._sources.named[self._sources.add(spec)][:1]
        files = {*map(os.path.realpath, named)}
        found = [name for name, file in self._files.items() if file in files]
        return min(found, key=lambda name: (name not in self.own, name), default="")

    def reached(self, specs: Iterable[PluginSpec]) -> dict[str, bytes]:
        """The sources of the user's files that these import, by their real paths."""
        found = (path for s in specs for path in self._sources.imported[self._sources.add(s)])
        return {os.path.realpath(path): self._sources.files[path] for path in found}

    def among(self, files: Iterable[str]) -> list[str]:
        """The names of those that the script has imported."""
        return sorted(name for name in self.own if self._files[name] in files)

    def for_late_imports(self, specs: Iterable[PluginSpec]) -> tuple[list[str], set[str]]:
        """The imported modules that plug-ins reach, and the words in those of their files that the
        script has not imported. A function that imports such a file needs those variables too."""
        files = self.reached(specs)
        late = {path: files[path] for path in files.keys() - self._files.values()}
        words = {word for code in _compiled(late) for word in words_of(code)}
        return self.among(files) if late else [], words

    def values(self, spec: PluginSpec, passed: contents.Contents | None) -> dict[str, Any]:
        """Each variable that both the script and a plug-in's functions name. Others, such as a
        module's start time, would look like an edit at each resume."""
        if passed is None and self.of(spec) == SCRIPT:
            return {spec.name: vars(sys.modules[SCRIPT]).get(spec.name)}
        modules = self.own & (passed.modules if passed else {self.of(spec)})
        specs = [PluginSpec(name if "." in name else self._files[name], "", {}) for name in modules]
        files = self.reached(specs if passed else [spec, *specs])
        functions = [
            c for top in _compiled(files) for c in top.co_consts if isinstance(c, CodeType)
        ]
        code = [*(passed.code if passed else ()), *functions]
        read = {word for each in code for word in words_of(each)}
        named = read & {*re.findall(r"\w+", self._script)}
        found = {}
        for name in sorted(modules.union(self.among(files))):
            found |= _settings(name, sys.modules[name], read, named)
        texts = " ".join([*map(str, files.values()), *(str(each.co_consts) for each in code)])
        for name in _quoted(texts) & _quoted(self._script) & os.environ.keys():
            if not _SECRET.search(name):
                found[name] = os.environ[name]
        return dict(sorted(found.items()))


def _settings(label: str, owner: Any, read: set[str], named: set[str]) -> dict[str, Any]:
    """Those of a module, and of its classes. Their files stand for their definitions."""
    found = {}
    for key, value in [*vars(owner).items()]:
        if isinstance(owner, ModuleType) and isinstance(value, type) and importable(value):
            if key in read and is_own_module(sys.modules[value.__module__]):
                found |= _settings(f"{label}.{key}", value, read, named)
        elif key in named and not key.startswith("__") and not isinstance(value, ModuleType):
            is_method = isinstance(owner, type) and hasattr(value, "__get__")
            if not (is_method or (callable(value) and importable(value))):
                found[f"{label}.{key}"] = value
    return found


def _compiled(files: dict[str, bytes]) -> Iterator[CodeType]:
    for path, source in files.items():
        with contextlib.suppress(SyntaxError, ValueError):  # loading the plug-in reports it
            yield compile(source, path, "exec", dont_inherit=True)


def _quoted(text: str) -> set[str]:
    return {*re.findall(r"""["'](\w+)\\?["']""", text)}


def _text_of_script() -> str:
    """That of the notebook's cells, and of the user's files that lead to this call."""
    frames = traceback.walk_stack(inspect.currentframe())
    files = {frame.f_code.co_filename for frame, _ in frames}
    files.add(vars(sys.modules[SCRIPT]).get("__file__") or "")
    cells = vars(sys.modules[SCRIPT]).get("_ih", ())  # IPython's history
    own = (file for file in files if is_users(file) and Path(file).is_file())
    return " ".join([*cells, *("".join(linecache.getlines(file)) for file in own)])
