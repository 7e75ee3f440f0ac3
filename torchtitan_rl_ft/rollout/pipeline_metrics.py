"""Measures the loop's phases, its failures, the engines' use and the weight transfers per batch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from torchtitan_rl_ft.base.events.episodes import EpisodeSums, total
from torchtitan_rl_ft.base.events.model import STAGE
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.rpc.serving import Usage

BLOCKED = frozenset({"waiting_for_policy", "waiting_for_trainers"})
"""Phases in which nothing can be rolled out."""


class PipelineMetrics:
    def __init__(self, mono_s: Callable[[], float] = clock.now, stage: int = 1) -> None:
        self._stage = {STAGE: stage} if stage > 1 else {}
        self._mono_s = mono_s
        self.phase = ""
        self.failures = 0
        """Failed or crashed attempts to roll out a group since the last batch."""
        self._usages: list[Usage] = []
        self._dropped: EpisodeSums = {}
        self.of_sets: Counter[str] = Counter()
        """Metrics that count the dropped groups of a mixture's sets since the last batch."""
        self._entered_s = self._counted_s = mono_s()
        self._blocked_s = 0.0
        self._published: dict[int, tuple[float, float]] = {}  # version -> (push_s, when)
        self.cleared_refusals = 0  # of steps, for an engine that was then not convicted
        self._weights: dict[str, float | None] = {"weights/push_s": None, "weights/pull_s": None}

    @property
    def phase_s(self) -> float:
        """The time spent in the current phase."""
        return self._mono_s() - self._entered_s

    def enter(self, phase: str) -> None:
        self._count_blocked_time()
        self.phase, self._entered_s = phase, self._mono_s()

    def published(self, version_number: int, push_s: float) -> None:
        """Record that `version_number` was published `push_s` after its commit."""
        self._published[version_number] = (push_s, self._mono_s())

    def served(self, version_number: int, seen_s: float) -> None:
        """Record that an engine was first seen serving `version_number` at `seen_s`."""
        if version_number not in self._published:
            return
        push_s, published_s = self._published[version_number]
        committed_s = published_s - push_s
        # Serving may answer the poll for a new version before it answers the trainer's publish.
        pushed_s = max(committed_s, min(published_s, seen_s))
        self._weights = {
            "weights/push_s": pushed_s - committed_s,
            "weights/pull_s": max(0.0, seen_s - pushed_s),
        }
        self._published = {v: times for v, times in self._published.items() if v > version_number}

    def take(self, accepted_groups: int, sealed_batches: int) -> dict[str, Any]:
        """One batch's values for `metrics.jsonl`. Resets the counters."""
        self._count_blocked_time()
        values = {
            "buffer/accepted_groups": accepted_groups,
            "buffer/sealed_batches": sealed_batches,
            "groups/failures": self.failures,
            "logprob_diff/cleared_refusals": self.cleared_refusals,
            "rollout/blocked_s": round(self._blocked_s, 6),
            **self._stage,
            **self._weights,
            **self._take_usage(),
            **self.of_sets,
        }
        self.of_sets.clear()
        self.failures, self.cleared_refusals, self._blocked_s = 0, 0, 0.0
        return values

    def used(self, usage: Usage) -> None:
        self._usages.append(usage)

    def _take_usage(self) -> dict[str, float | None]:
        usages, self._usages = self._usages, []
        if not usages:
            return {}
        total_s, idle_s = sum(u.engine_s for u in usages), sum(u.idle_engine_s for u in usages)
        return {
            "engines/generation_s": round(total_s, 6),
            "engines/idle_s": round(idle_s, 6),
            "engines/idle_fraction": round(idle_s / total_s, 6) if total_s else None,
            "engines/moved_samples": sum(u.moved_samples for u in usages),
            "engines/reprefilled_tokens": sum(u.reprefilled_tokens for u in usages),
        }

    def dropped(self, episodes: EpisodeSums) -> None:
        self._dropped = total([self._dropped, episodes])

    def take_episodes(self, of_batch: Iterable[EpisodeSums]) -> dict[str, float]:
        """Like `take`, for a batch's episodes and those of the groups dropped since the last."""
        sums, self._dropped = total([*of_batch, self._dropped]), {}
        if sums:
            sums["turns/mean"] = sums["turns"] / sums["finished"]
        return {f"episodes/{key}": value for key, value in sums.items()}

    def _count_blocked_time(self) -> None:
        since_s, self._counted_s = self._counted_s, self._mono_s()
        if self.phase in BLOCKED:
            self._blocked_s += self._counted_s - since_s
