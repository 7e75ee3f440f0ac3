"""What a launcher has learned about the nodes of its cluster, and which of them it prefers."""

from __future__ import annotations

import contextlib
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass

FAILING_AFTER = 3
FAILURE_WINDOW_S = 600.0


@dataclass(frozen=True)
class Node:
    """A living node of the cluster."""

    id: str
    """Changes when the node rejoins."""

    name: str
    address: str
    total: Mapping[str, float]
    free: Mapping[str, float]
    """Resources by Ray's names."""

    draining: bool = False


class NodeHealth:
    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._faults_s: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=FAILING_AFTER))
        self._silent: Counter[str] = Counter()

    def blame(self, name: str) -> None:
        """Record that a process has failed on the node."""
        self._faults_s[name].append(self._clock())

    def is_failing(self, name: str) -> bool:
        faults_s = self._faults_s[name]
        return len(faults_s) == FAILING_AFTER and self._clock() - faults_s[0] < FAILURE_WINDOW_S

    @contextlib.contextmanager
    def silent(self, node_id: str) -> Generator[None]:
        """Start nothing on the node until it has answered."""
        self._silent[node_id] += 1
        try:
            yield
        finally:
            self._silent[node_id] -= 1

    def ranked(
        self, nodes: Iterable[Node], planned: Sequence[str], load: Mapping[str, int]
    ) -> list[Node]:
        """The nodes that may take a role, best first. A failing node is the last resort. Otherwise
        the `planned` ones come first, then those with the least `load`, so that roles spread."""

        def cost(node: Node) -> tuple[bool, bool, int, str]:
            unplanned = node.name not in planned
            return self.is_failing(node.name), unplanned, load.get(node.id, 0), node.name

        return sorted((n for n in nodes if not n.draining and not self._silent[n.id]), key=cost)
