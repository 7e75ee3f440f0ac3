"""Decides what to do about each difference between the script's modules and a fresh import.

* A value that each import makes anew, such as a pid, stays the worker's own unless the script
  mentions it. Any other value is sent.
* One that cannot be pickled is refused. It gets only a warning if the plug-in makes it on demand,
  or never mentions it.
* A client or the like also changes when it is used. So a difference in one is refused only if the
  script assigns to it or it holds a changed setting, and otherwise gets a warning.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from types import CodeType
from typing import IO

from xxhash import xxh3_128

from torchtitan_rl_ft.api import code_use
from torchtitan_rl_ft.api.differences import Comparison, Difference, reached
from torchtitan_rl_ft.api.pickling import ChangePickler
from torchtitan_rl_ft.api.variables import Graph, Kind, Node
from torchtitan_rl_ft.plugins.places import ABSENT, ITEM, Path, describe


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
        for difference in found.differences:
            self._decide(difference)
        for place in [place for place in self.sent if _names(place)[-1] in self._left_to_job]:
            del self.sent[place]  # a flag must not say that the missing client is ready
            self.digests.pop(place, None)

    def write(self, file: IO[bytes], secrets: dict[str, str]) -> None:
        values = {place: node.value if node else ABSENT for place, node in self.sent.items()}
        self._pickler(file).write_changes(values, secrets)

    def _pickler(self, file: IO[bytes]) -> ChangePickler:
        paired = {id(node.value): path for node, path in self.found.paired.items()}
        return ChangePickler(file, paired, self.found.modules)

    def _decide(self, difference: Difference) -> None:
        path, place, names = difference.path, difference.place, _names(difference.path)
        node, theirs, name = self._script.at(place), self._fresh.at(place), describe(place)
        varies = not _same(self._fresh.at(path), self._again().at(path))
        is_same_type = node and theirs and node.type_name == theirs.type_name
        if not difference.is_read and path[0][1] == self._script.script_name:
            return  # such as the job and its data
        if difference.in_resource or (node and node.kind is Kind.RESOURCE and is_same_type):
            if difference.is_read and not varies:
                is_meant = self._assigned_by_script & {*names} or self._holds_setting(path)
                cause = (
                    f"{describe(path)} is not what an import gives it, and {name} cannot be sent"
                )
                (self.problems if is_meant else self.warnings).setdefault(name, cause)
        elif varies and self._mentioned_by_script.isdisjoint(names):
            return
        elif error := self._pickling_error(node):
            is_optional = not difference.is_read or self._is_made_on_demand(place)
            cause = f"{name} is not what an import gives it, and cannot be pickled ({error})"
            (self.warnings if is_optional else self.problems).setdefault(name, cause)
        else:
            self.sent[place] = node
            is_steady = not varies or names[-1] in self._mentioned_by_script
            if is_steady and (difference.is_read or self._computes_names):
                self.digests[place] = _digest_of(node)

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
        return bool({"getattr", "globals", "vars"} & code_use.mentioned(self.found.code))

    @functools.cached_property
    def _script_code(self) -> list[CodeType]:
        return code_use.of_script(without=self.found.modules)

    @functools.cached_property
    def _assigned_by_script(self) -> set[str]:
        """Also by a function such as `configure`, which only the script can have called."""
        roots = (self._script.modules[name] for name in self.found.modules)
        defined = {code for node in reached(roots, set()) for code in node.code}
        return code_use.assigned([*self._script_code, *defined - {*self.found.code}])

    @functools.cached_property
    def _mentioned_by_script(self) -> set[str]:
        return code_use.mentioned(self._script_code) | self._assigned_by_script


def refusal(cause: str) -> str:
    return (
        f"{cause}, so the job would not see the script's value. Keep its settings in plain "
        "variables, and create it from them on first use, in a function with @functools.cache"
    )


def digest(parts: object) -> str:
    return xxh3_128(ascii(parts).encode()).hexdigest()


def _names(path: Path) -> list[str]:
    """The variable, then its attributes."""
    return [key for kind, key in path[1:] if kind != ITEM]


def _same(one: Node | None, other: Node | None) -> bool:
    return one.looks_like(other) if one else other is None


def _digest_of(node: Node | None) -> str:
    nodes = reached([node] if node else [], set())
    parts = [(n.type_name, n.label, [(s, p.label) for s, p in n.parts.items()]) for n in nodes]
    return digest(parts)
