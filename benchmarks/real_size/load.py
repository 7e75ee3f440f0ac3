"""The load of one run, which every scripted process reads from its environment."""

from __future__ import annotations

import functools
import math
import os

import msgspec

LOAD_ENV = "REAL_SIZE_LOAD"
GPUS_PER_NODE = 8
SAMPLES_PER_PROMPT = 8

VOCABULARY = 49_152
CYCLE = range(1000, 1000 + 5 * 8192, 5)
"""A response walks through these tokens, so that a lost or repeated one shows."""


class Load(msgspec.Struct, frozen=True):
    samples: int
    length: int
    """Tokens of each response: a multiple of 32."""

    engines: int = 32
    replica_groups: int = 16
    ranks_per_group: int = 8
    finished_steps: int = 100_000
    steps: int = 1
    tokens_per_s: float = 300_000
    """Of all engines together. 32 H100s generate an estimated 100,000 to 320,000."""

    step_s: float = 0.0
    """The shortest time between two commits."""

    nodes_per_engine: int = 0
    """0: an engine has one GPU."""

    large: bool = False
    """The parts are those of large/, whose waits are divided by `speed`."""

    speed: float = 1.0

    routes: bool = False
    """Whether tokens have the records of routes.py."""

    @property
    def tokens(self) -> int:
        return self.samples * self.length

    @property
    def nodes(self) -> int:
        return 1 + max(max(nodes) for nodes in self.placement().values())

    def placement(self) -> dict[str, range]:
        """Each replica group has nodes of its own, and the engines fill the others."""
        wide, groups = math.ceil(self.ranks_per_group / GPUS_PER_NODE), self.replica_groups
        nodes = {f"trainer-{g}": range(g * wide, (g + 1) * wide) for g in range(groups)}
        for slot in range(self.engines):
            first = groups * wide + (slot * self.nodes_per_engine or slot // GPUS_PER_NODE)
            nodes[f"engine-{slot}"] = range(first, first + max(1, self.nodes_per_engine))
        return nodes


@functools.cache
def current() -> Load:
    return msgspec.json.decode(os.environ[LOAD_ENV], type=Load)
