"""Decides where a sample runs: on the engine with the least load, if that pays for its prefill.

Load is counted in tokens (planning/sample_costs.py). A forward pass takes longer the more load an
engine has, so a sample that moves gains a little on each of its remaining tokens, and pays once for
the prefill of its context. Nothing here has effects; balancer.py applies the decisions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from torchtitan_rl_ft.planning.sample_costs import MAX_PREFILL, prefill_cost

T = TypeVar("T")

IMBALANCE = 1.25
"""Samples leave an engine only if it has this many times the load of another."""

RECENT_ANSWERS = 2048

HEAD_START_TOKENS = 256
HEAD_START_FRACTION = 0.03


class AnswerLengths:
    """Estimates how long a sample will still run, from the answers that have finished."""

    def __init__(self) -> None:
        self._mean = 0.0
        self._answers = 0

    def add(self, tokens: int) -> None:
        self._answers = min(self._answers + 1, RECENT_ANSWERS)
        self._mean += (tokens - self._mean) / self._answers

    def remaining(self, tokens: float, limit: int) -> float:
        """The tokens still to come after `tokens`. Lengths have a long tail, so an answer that is
        already long is expected to grow by another half."""
        return min(limit - tokens, max(self._mean - tokens, tokens / 2))

    def head_start(self, limit: int) -> int:
        """The tokens that a ready engine decodes before it takes an installing engine's share.

        Installs usually end close together, and samples that started on the first engine would
        only move again. The wait is a small part of the mean answer, or of the length `limit`
        until an answer has finished.
        """
        expected = min(limit, self._mean) if self._answers else limit
        return min(HEAD_START_TOKENS, int(HEAD_START_FRACTION * expected))


@dataclass(eq=False, slots=True)
class EngineLoad:
    slot: int
    samples: int
    load: float
    weight: float = 1.0
    """How many times as long as its peers it takes for the same load."""
    receives: bool = True
    """Whether samples may move to it."""

    def pass_time(self, added: float = 0.0) -> float:
        """What its load, and the `added` one, add to the time of a forward pass."""
        return (self.load + added) * self.weight


@dataclass(eq=False, slots=True)
class Movable(Generic[T]):
    """A running sample, or the queued samples of one prompt."""

    what: T
    samples: int
    load: float
    prefill_tokens: int
    """Those that would be prefilled twice."""
    remaining_tokens: float

    def gains(self, source: EngineLoad, target: EngineLoad) -> bool:
        """Whether the shorter passes outweigh the prefill, which delays all samples there."""
        passes = max(1, self.remaining_tokens)
        prefill = prefill_cost(self.prefill_tokens) * target.weight
        gain = (source.pass_time() - target.pass_time(self.load)) * passes
        relief = self.load * source.weight * passes
        delay = (target.samples + 1) * prefill
        return gain > delay and prefill <= MAX_PREFILL * relief


def plan_moves(
    engines: Sequence[EngineLoad], movables_of: Callable[[int], Sequence[Movable[T]]]
) -> Iterator[tuple[Movable[T], int]]:
    """Yield what to move, and the slot of its target, and update the loads of `engines`.

    The busiest engine gives first, beginning with what is cheapest to prefill. `movables_of` lists
    what can leave a slot.
    """
    sources = list(engines)
    targets = [engine for engine in engines if engine.receives]
    untried: dict[int, Iterator[Movable[T]]] = {}
    while sources and targets:
        sources.sort(key=EngineLoad.pass_time)
        typical = sources[-1].load / 2  # so that a slow engine is not chosen for being idle
        target = min(targets, key=lambda engine: engine.pass_time(typical))
        while sources:
            source = sources[-1]
            if source.pass_time() <= IMBALANCE * target.pass_time():
                return
            if source.slot not in untried:
                found = sorted(movables_of(source.slot), key=lambda m: m.prefill_tokens)
                untried[source.slot] = iter(found)
            moved = next((m for m in untried[source.slot] if m.gains(source, target)), None)
            if moved is not None:
                source.load -= moved.load
                target.load += moved.load
                target.samples += moved.samples
                yield moved, target.slot
                break
            sources.pop()
