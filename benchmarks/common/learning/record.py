"""What a training run did, in the same form for every trainer. `at_s` counts from its launch."""

from __future__ import annotations

import statistics
from itertools import pairwise
from typing import Any

import msgspec


class Step(msgspec.Struct):
    """The first completion of a step. Tokens are totals over its samples, and `skipped` counts the
    samples that needed no forward pass. `groups` counts the replica groups that trained it.
    Observations count as prompt tokens. `calls` and `reward` are means per sample, and `age`,
    `clipped` and `masked` per token."""

    step: int
    at_s: float
    samples: int
    prompt_tokens: int
    answer_tokens: int
    skipped: int = 0
    groups: int | None = None
    calls: float | None = None
    reward: float | None = None
    age: float | None = None
    clipped: float | None = None
    masked: float | None = None


class Evaluation(msgspec.Struct):
    step: int
    at_s: float
    accuracy: float
    reward: float | None = None


class Kill(msgspec.Struct):
    """A SIGKILL whose victim was alive before it and dead after it."""

    subject: str
    at_s: float


class Difference(msgspec.Struct):
    """From the run of the same seed without faults. `weights` is a share of that run's update."""

    samples: int
    different_samples: int
    weights: float


class Loss(msgspec.Struct):
    """Tokens or tool seconds: what the running episodes had at a kill, what was done again, and
    what the victim's episodes had, which restarting them would repeat."""

    in_flight: float
    repeated: float
    restart: float


class Repeat(msgspec.Struct):
    """The cost of one kill. The victim was working on `episodes` episodes."""

    role: str
    episodes: int
    tokens: Loss
    tool_time: Loss


class Run(msgspec.Struct):
    """`arguments` are the trainer's settings. `problems` lists an early end, a hang, findings of
    the ledger's audit and leftover processes. `scores` are a script's percentages for the final
    model."""

    arguments: list[str]
    steps: list[Step]
    evaluations: list[Evaluation]
    kills: list[Kill]
    peak_gb: float
    problems: list[str]
    difference: Difference | None = None
    repeats: list[Repeat] = []
    scores: dict[str, float] = {}

    def step_times(self) -> list[float]:
        """Without the warm-up step."""
        return [b.at_s - a.at_s for a, b in pairwise(self.steps)]

    def step_s(self) -> float:
        """The median time between steps, or 0 with fewer than two."""
        return statistics.median(self.step_times() or [0.0])

    def reached(self, accuracy: float) -> Evaluation | None:
        return next((e for e in self.evaluations if e.accuracy >= accuracy), None)


def stored_runs(figures: dict[str, Any]) -> dict[str, Run]:
    """The runs in the figures of a result file, by name."""
    return msgspec.convert(figures["runs"], dict[str, Run])
