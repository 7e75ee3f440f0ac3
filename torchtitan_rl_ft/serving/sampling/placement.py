"""Decides which samples move from a busy engine to one with less load.

Load is counted in tokens (config/planning/sample_costs.py). The more load an engine has, the longer
each of its forward passes takes. A sample that moves thus gains a little time on each remaining
token, but its new engine must first prefill its context. This module only decides; balancer.py
carries out the moves.

On a model of healthy SGLang engines, this rule generated a batch of an 8B model on 64 GPUs twice as
fast as giving each prompt group to one engine, and within 6 % of the time with a perfectly even
load (`python -m benchmarks.placement`). With two real engines on a CPU, the gain was within the
noise.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from torchtitan_rl_ft.config.planning.sample_costs import MAX_PREFILL, prefill_cost

IMBALANCE = 1.25
"""Samples leave an engine only if its load is more than this many times that of the target, or
if the engine is the slower of the two."""

RECENT_ANSWERS = 2048
"""The running mean of answer lengths covers roughly this many of the latest answers."""

HEAD_START_TOKENS = 256
"""The upper limit of `AnswerLengths.head_start`."""

HEAD_START_FRACTION = 0.03
"""The fraction of the expected answer length that `AnswerLengths.head_start` returns."""


class AnswerLengths:
    """Estimates a running sample's remaining tokens, from the lengths of finished answers."""

    def __init__(self) -> None:
        self._mean = 0.0
        self._answers = 0

    def add(self, tokens: int) -> None:
        """Add the length of a finished answer to the running mean."""
        self._answers = min(self._answers + 1, RECENT_ANSWERS)
        self._mean += (tokens - self._mean) / self._answers

    def remaining(self, tokens: float, limit: int) -> float:
        """Estimate the remaining tokens of a sample that has `tokens` and may reach `limit`.

        The sample is expected to reach the mean length. Lengths have a long tail, so it is also
        expected to grow by at least half of its present length.
        """
        return min(limit - tokens, max(self._mean - tokens, tokens / 2))

    def head_start(self, limit: int) -> int:
        """Return how many tokens a ready engine must decode before it may take work that is being
        held for engines that are still installing a version.

        Installs usually end close together. Without this wait, samples would start on the first
        engine only to be moved again. The wait is a small fraction of the mean answer length, or of
        the length `limit` until an answer has finished.
        """
        expected = min(limit, self._mean) if self._answers else limit
        return min(HEAD_START_TOKENS, int(HEAD_START_FRACTION * expected))


@dataclass(eq=False, slots=True)
class EngineLoad:
    """The load of one engine, as input to `plan_moves`."""

    slot: int
    samples: int
    load: float
    weight: float = 1.0
    """How many times as long as the fastest engine it takes per unit of load (engine_speed.py)."""

    receives: bool = True
    """Whether samples may be moved to this engine."""

    untried: bool = False
    """Whether its speed is unknown. It then receives one move, which a very slow prefill may hold
    up, and no more until it has answered."""

    def pass_time(self, added: float = 0.0) -> float:
        """Return the time that the engine's load, plus `added` load, adds to each forward pass."""
        return (self.load + added) * self.weight


@dataclass(eq=False, slots=True)
class Movable[T]:
    """A candidate for a move: one running sample, or all samples of one queued attempt."""

    what: T
    """The caller's handle for these samples, which this module does not read."""

    samples: int
    load: float
    prefill_tokens: int
    """The number of tokens that the target would have to prefill a second time."""

    remaining_tokens: float
    """The estimated number of tokens that each of these samples has yet to generate."""

    def gains(self, source: EngineLoad, target: EngineLoad) -> bool:
        """Return whether moving these samples from `source` to `target` is worth the prefill.

        Their faster forward passes must save more time than the prefill delays all samples on the
        target together. The prefill must also cost at most MAX_PREFILL times the work that the
        source sheds.
        """
        passes = max(1, self.remaining_tokens)
        prefill = prefill_cost(self.prefill_tokens) * target.weight
        gain = (source.pass_time() - target.pass_time(self.load)) * passes
        relief = self.load * source.weight * passes
        delay = (target.samples + 1) * prefill
        return gain > delay and prefill <= MAX_PREFILL * relief


def plan_moves[T](
    engines: Sequence[EngineLoad], movables_of: Callable[[int], Sequence[Movable[T]]]
) -> Iterator[tuple[Movable[T], int]]:
    """Yield the moves that even out the `engines`, each as (samples, slot of the target).

    The busiest engine gives up samples first, starting with those that are cheapest to prefill.
    Each move updates the loads in `engines`, so later moves take it into account.

    Args:
        movables_of: Returns the candidates that could leave the engine in a given slot.
    """
    sources = list(engines)
    targets = [engine for engine in engines if engine.receives]
    candidates: dict[int, Iterator[Movable[T]]] = {}
    while sources and targets:
        sources.sort(key=EngineLoad.pass_time)
        # Compare the targets as if each had received half of the highest load. Otherwise a slow
        # engine would be chosen just because it is idle.
        typical = sources[-1].load / 2
        target = min(targets, key=lambda engine: engine.pass_time(typical))
        while sources:
            source = sources[-1]
            tolerance = 1.0 if source.weight > target.weight else IMBALANCE
            if source.pass_time() <= tolerance * target.pass_time():
                sources.pop()
                continue
            if source.slot not in candidates:
                found = sorted(movables_of(source.slot), key=lambda m: m.prefill_tokens)
                candidates[source.slot] = iter(found)
            moved = next((m for m in candidates[source.slot] if m.gains(source, target)), None)
            if moved is not None:
                source.load -= moved.load
                target.load += moved.load
                target.samples += moved.samples
                if target.untried:
                    targets.remove(target)
                yield moved, target.slot
                break
            sources.pop()
