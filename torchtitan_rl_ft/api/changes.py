"""Decides what to do about each difference between the script's modules and a fresh import.

* A value that each import makes anew, such as a pid, stays the worker's own unless the script
  mentions it. Any other value is sent.
* The result of a cached function is compared like a variable, unless it is a client or a model.
* One that cannot be pickled is refused. It gets only a warning if the plug-in makes it on demand,
  or never mentions it.
* A client or the like also changes when it is used. So a difference in one is refused only if the
  script assigns to it or it holds a changed setting, and otherwise gets a warning.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Callable
from types import CodeType, ModuleType
from typing import IO

from xxhash import xxh3_128

from torchtitan_rl_ft.api import code_use
from torchtitan_rl_ft.api.differences import Comparison, Difference, reached
from torchtitan_rl_ft.api.library_state import CONTEXT_VALUE, SUBCLASSES
from torchtitan_rl_ft.api.pickling import ChangePickler, result_of
from torchtitan_rl_ft.api.variables import CACHED_RESULT, Graph, Kind, Node
from torchtitan_rl_ft.config.derived.plugin_spec import SCRIPT
from torchtitan_rl_ft.plugins.places import ABSENT, FLAG, ITEM, RESULT, Path, describe
from torchtitan_rl_ft.plugins.settings import CALLED

_OF_NOTEBOOKS = {"display", "get_ipython"}  # IPython adds these to `builtins`


class Changes:
    """What turns a fresh import of the modules into the script's."""

    def __init__(
        self, found: Comparison, script: Graph, fresh: Graph, again: Callable[[], Graph]
    ) -> None:
        """`again` gives a second fresh import."""
        self.found, self._script, self._fresh, self._again = found, script, fresh, again
        self.sent: dict[Path, Node | None] = {}
        self.digests: dict[Path, str] = {}  # of those that count as an edit of the plug-in
        self.problems: dict[str, str] = {}  # by variable, like the warnings
        self.warnings: dict[str, str] = {}
        self._left_to_job: set[str] = set()
        for difference in filter(self._matters, found.differences):
            self._decide(difference)
        for cached in found.cached:
            self._decide_cache(cached)
        for name in self._read_outside_modules():
            self.warnings[name] = f"{name} is not a variable of a module that the job imports"
        for place in [place for place in self.sent if _names(place)[-1] in self._left_to_job]:
            del self.sent[place]  # a flag must not say that the missing client is ready
            self.digests.pop(place, None)

    def write(self, file: IO[bytes], secrets: dict[str, str]) -> None:
        values = {place: node.value if node else ABSENT for place, node in self.sent.items()}
        results = ((*cached.path, CACHED_RESULT) for cached in self.found.cached if cached.is_read)
        called = [path for path in results if self._script.at(path) and self._fresh.at(path)]
        self._pickler(file).write_changes(values | ({CALLED: called} if called else {}), secrets)

    def _pickler(self, file: IO[bytes]) -> ChangePickler:
        paired = {id(node.value): path for node, path in self.found.paired.items()}
        replaced = {self._script.at(c.path) for c in self.found.cached if c.place in self.sent}
        for cached in self.found.cached:
            if (node := self._script.at(cached.path)) and node not in replaced:
                paired.setdefault(id(node.value), cached.path)
        return ChangePickler(file, paired, self.found.modules)

    def _matters(self, difference: Difference) -> bool:
        path = difference.path
        (kind, key), ours, theirs = path[-1], self._script.at(path), self._fresh.at(path)
        if len(path) == 2 and not ours:  # an edit of the file may have added it
            return key in self._deleted_by_script
        if kind == FLAG and not (ours and theirs):  # each library that is imported adds its own
            return bool(ours) and key in self._mentioned_by_plugins
        owner = self._script.at(path[:-1])
        if owner and issubclass(type(owner.value), threading.local):  # often a cache of each thread
            return key in self._assigned_by_script or key not in code_use.assigned(self.found.code)
        if SUBCLASSES in path:
            return "__subclasses__" in self._mentioned_by_plugins
        return difference.is_read or CACHED_RESULT not in path

    def _decide(self, difference: Difference) -> None:
        path, place, names = difference.path, difference.place, _names(difference.path)
        node, theirs, name = self._script.at(place), self._fresh.at(place), describe(place)
        varies = not _same(self._fresh.at(path), self._again().at(path))
        is_same_type = node and theirs and node.type_name == theirs.type_name
        if not difference.is_read and path[0][1] == self._script.script_name:
            return  # such as the job and its data
        if difference.in_resource or (node and node.kind is Kind.RESOURCE and is_same_type):
            if difference.is_read and not varies:
                is_set = CONTEXT_VALUE in path and names[0] in self._mentioned_by_script
                is_meant = (
                    is_set or self._assigned_by_script & {*names} or self._holds_setting(path)
                )
                cause = (
                    f"{describe(path)} is not what an import gives it, and {name} cannot be sent"
                )
                (self.problems if is_meant else self.warnings).setdefault(name, cause)
        elif varies and self._mentioned_by_script.isdisjoint(names):
            if difference.is_read and len(path) == 2 and self._sets_any_variable(path[0][1]):
                self.warnings[name] = (
                    f"{name} differs at each import, but the script may have set it"
                )
        elif error := self._pickling_error(node):
            is_optional = not difference.is_read or self._is_made_on_demand(place)
            cause = f"{name} is not what an import gives it, and cannot be pickled ({error})"
            (self.warnings if is_optional else self.problems).setdefault(name, cause)
        else:
            self.sent[place] = node
            is_steady = not varies or names[-1] in self._mentioned_by_script
            if is_steady and (difference.is_read or self._computes_names):
                self.digests[place] = _digest_of(node)

    def _decide_cache(self, cached: Difference) -> None:
        """For what a comparison of results cannot show."""
        function, name = self._script.at(cached.path), describe((*cached.path, CACHED_RESULT))
        if not (
            function and cached.is_read and function.value.__name__ in self._mentioned_by_script
        ):
            return
        if "cache_clear" in self._mentioned_by_script:  # the import may have filled it
            self.sent[cached.place] = self._script.at(cached.place)
        if CACHED_RESULT not in function.parts:
            attributes = getattr(result_of(function.value), "__dict__", ())
            for each in sorted(self._assigned_by_script & {a.lstrip("_") for a in attributes}):
                self.warnings[name] = f"the script sets {name}.{each}, but {name} cannot be sent"

    def _read_outside_modules(self) -> list[str]:
        """The variables of `builtins` and of the script that a module's function may read."""
        roots = [self._script.modules[name] for name in self.found.modules]
        variables = {step[1]: node.value for root in roots for step, node in root.parts.items()}
        words = code_use.mentioned(self._functions & {*self.found.code})
        names = {word for word in words - {*variables} if not word.startswith("_")}
        added = names & (self._script.builtins - self._fresh.builtins - _OF_NOTEBOOKS)
        found, script = [f"builtins.{name}" for name in added], sys.modules[SCRIPT]
        if SCRIPT in words or any(variables.get(word) is script for word in words):
            own = (name for name, value in vars(script).items() if type(value) is not ModuleType)
            found += [f"{SCRIPT}.{name}" for name in own if name in names]
        return sorted(found)

    def _sets_any_variable(self, module: str) -> bool:
        """Whether the script sets variables of `module` by computed names."""
        if module.rpartition(".")[2] in code_use.opened([*self._script_code, *self._setters]):
            return True
        file = self._script.module(module).__file__
        return "globals" in code_use.mentioned(c for c in self._setters if c.co_filename == file)

    def _holds_setting(self, path: Path) -> bool:
        """Whether it has a text that the script has set, such as a URL set before an import."""
        nodes = (self._script.at(d.path) for d in self.found.differences if not d.in_resource)
        texts = [node.value for node in nodes if node and type(node.value) is str and node.value]
        here = self._script.at(path)
        return bool(here and here.label) and any(text in str(here and here.value) for text in texts)

    def _pickling_error(self, node: Node | None) -> str:
        try:
            with open(os.devnull, "wb") as nowhere:
                self._pickler(nowhere).dump(node and node.value)
        except Exception as e:  # the user's objects
            return str(e)
        return ""

    def _is_made_on_demand(self, place: Path) -> bool:
        """Whether the plug-in's own code stores it, as in `if client is None: client = ...`."""
        name = _names(place)[-1]
        if name in code_use.assigned(self._script_code):
            return False
        for code in self.found.code:
            stored = code_use.assigned([code])
            is_cache = (
                place[-1][0] == ITEM and name in code.co_names and code_use.stores_items(code)
            )
            if name in stored or is_cache:
                self._left_to_job |= stored
                return True
        return False

    @functools.cached_property
    def _computes_names(self) -> bool:
        """Whether a plug-in may read a variable that it does not mention."""
        return bool({"getattr", "globals", "vars"} & self._mentioned_by_plugins)

    @functools.cached_property
    def _mentioned_by_plugins(self) -> set[str]:
        return code_use.mentioned(self.found.code)

    @functools.cached_property
    def _script_code(self) -> list[CodeType]:
        return code_use.of_script(without=self.found.modules)

    @functools.cached_property
    def _functions(self) -> set[CodeType]:
        roots = (self._script.modules[name] for name in self.found.modules)
        return {code for node in reached(roots, set()) for code in node.code}

    @functools.cached_property
    def _other_functions(self) -> set[CodeType]:
        """Those of the modules, such as `configure`, that only the script can have called."""
        return self._functions - {*self.found.code}

    @functools.cached_property
    def _setters(self) -> list[CodeType]:
        """Those of them that the script names, and that can store a value under any name."""
        named = code_use.mentioned(self._script_code)
        return [
            code
            for code in self._other_functions
            if code.co_name in named
            if {"setattr", "update"} & {*code.co_names} or code_use.stores_items(code)
        ]

    @functools.cached_property
    def _assigned_by_script(self) -> set[str]:
        return code_use.assigned([*self._script_code, *self._other_functions])

    @functools.cached_property
    def _deleted_by_script(self) -> set[str]:
        return code_use.deleted([*self._script_code, *self._other_functions])

    @functools.cached_property
    def _mentioned_by_script(self) -> set[str]:
        return code_use.mentioned([*self._script_code, *self._setters]) | self._assigned_by_script


def refusal(cause: str) -> str:
    return (
        f"{cause}, so the job would not see the script's value. Keep its settings in plain "
        "variables, and create it from them on first use, in a function with @functools.cache"
    )


def digest(parts: object) -> str:
    return xxh3_128(ascii(parts).encode()).hexdigest()


def _names(path: Path) -> list[str]:
    """The variable, then its attributes."""
    return [key for kind, key in path[1:] if kind not in (ITEM, RESULT)]


def _same(one: Node | None, other: Node | None) -> bool:
    return one.looks_like(other) if one else other is None


def _digest_of(node: Node | None) -> str:
    nodes = reached([node] if node else [], set())
    parts = [
        (n.type_name, n.label + n.version, [(s, p.label) for s, p in n.parts.items()])
        for n in nodes
    ]
    return digest(parts)
