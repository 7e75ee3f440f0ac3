"""Compares the script's modules with a fresh import of them, which is what a worker starts from."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from types import CodeType

from torchtitan_rl_ft.api import code_use
from torchtitan_rl_ft.api.contents import Contents
from torchtitan_rl_ft.api.pickling import CACHED
from torchtitan_rl_ft.api.variables import Graph, Kind, Node
from torchtitan_rl_ft.plugins.places import ITEM, MODULE, Path


@dataclass(frozen=True)
class Difference:
    path: Path
    """Where the two differ."""

    place: Path
    """What must be replaced: `path`, or the tuple, wrapper or resource around it."""

    is_read: bool
    """Whether the code that the plug-ins reach mentions its variable."""

    in_resource: bool = False


class Reading:
    """What plug-ins can read: the variables that their code mentions, and so on from those."""

    def __init__(
        self, script: Graph, modules: list[str], names: set[str], code: list[CodeType]
    ) -> None:
        """The plug-ins are the variables `names` of `modules`, and the script's `code`."""
        self.modules, self.code = modules, list(code)
        self.names, self.nodes = names | code_use.mentioned(code), set[Node]()
        variables = [(s[1], n) for name in modules for s, n in script.modules[name].parts.items()]
        while new := [n for name, n in variables if name in self.names and n not in self.nodes]:
            more = [each for node in reached(new, self.nodes) for each in node.code]
            self.code += more
            self.names |= code_use.mentioned(more)


class Comparison:
    """Pairs each object of the script with the one at its place in the fresh import. A pair stays
    one object in the job, whose parts are set, so every name for it sees them."""

    def __init__(self, script: Graph, fresh: Graph, read: Reading) -> None:
        self.modules, self.code = read.modules, read.code
        self.differences: list[Difference] = []
        self.paired: dict[Node, Path] = {}
        self.equal: list[tuple[Path, str]] = []  # the digests of values that the plug-ins read
        self.cached: list[Difference] = []  # each place of a cached function, also if it is equal
        self._partners: dict[Node, Node] = {}  # in both directions

        variables = []
        for name in self.modules:
            ours, theirs = script.modules[name].parts, fresh.modules[name].parts
            variables += [(((MODULE, name), s), ours.get(s), theirs.get(s)) for s in ours | theirs]
        for is_read in (True, False):
            self._walk([v for v in variables if (v[0][1][1] in read.names) == is_read], is_read)

    def _walk(self, variables: list[tuple[Path, Node | None, Node | None]], is_read: bool) -> None:
        pending: deque[tuple[Difference, Node | None, Node | None]] = deque(
            (Difference(path, path, is_read), ours, theirs) for path, ours, theirs in variables
        )
        seen: set[tuple[Node, Node]] = set()
        while pending:
            at, ours, theirs = pending.popleft()
            if not (ours and theirs and self._match(ours, theirs)):
                self.differences.append(at)
                continue
            if not at.in_resource:
                if is_read and ours.kind in (Kind.ATOM, Kind.WHOLE):
                    self.equal.append((at.path, ours.label))
                if ours.kind is Kind.ATOM or ours in self.paired:
                    continue
                if type(ours.value) is CACHED:
                    self.cached.append(at)
                elif ours.kind is not Kind.FIXED:
                    self._partners |= {ours: theirs, theirs: ours}
                    self.paired[ours] = at.path
            elif (ours, theirs) in seen:
                continue
            seen.add((ours, theirs))
            in_resource = at.in_resource or ours.kind is Kind.RESOURCE
            for step in {**ours.parts, **theirs.parts}:
                path = (*at.path, step)
                place = path if ours.kind is Kind.OPEN and not in_resource else at.place
                inner = Difference(path, place, is_read, in_resource)
                pending.append((inner, ours.parts.get(step), theirs.parts.get(step)))

    def _match(self, ours: Node, theirs: Node) -> bool:
        if not ours.looks_like(theirs):
            return False
        if ours.version != theirs.version and not _is_edited(ours):
            return False
        if self._partners.get(ours, theirs) is not theirs:
            return False
        if self._partners.get(theirs, ours) is not ours:
            return False
        keys, fresh_keys = ([s for s in node.parts if s[0] == ITEM] for node in (ours, theirs))
        after_setting = [s for s in fresh_keys if s in ours.parts]
        return keys[: len(after_setting)] == after_setting  # a dict keeps its order


def _is_edited(function: Node) -> bool:
    """Whether its file no longer has this code. The job then runs what the file has."""
    namesakes = (
        each
        for code in function.code
        for each in code_use.in_file(code.co_filename)
        if each.co_name == code.co_name
    )
    return all(Contents("", each).digest != function.version for each in namesakes)


def reached(nodes: Iterable[Node], seen: set[Node]) -> Iterator[Node]:
    """These and all their parts, except those already `seen`."""
    pending = list(nodes)
    while pending:
        if (node := pending.pop()) not in seen:
            seen.add(node)
            pending += node.parts.values()
            yield node
