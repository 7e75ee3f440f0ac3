"""Chooses specimens among the samples that no training pass sees. Each costs a forward pass."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from torchtitan_rl_ft.config.derived.evaluation import Sampling
from torchtitan_rl_ft.journal.specimens import Specimen
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.rollout.episode import Episode
from torchtitan_rl_ft.rollout.wrong_engines.origins import GroupOrigin, spans_of, specimen_of
from torchtitan_rl_ft.samples import logprob_temperature

TIME_SHARE, FIRST_ALLOWANCE_S = 0.002, 0.25
"""Optional probes stop when all probes have taken this share of the time, plus the allowance."""

MAX_OPTIONAL = 16
WORST_ANSWERS = 2


class BatchProbes:
    def __init__(self, optional: bool, mono_s: Callable[[], float] = clock.real) -> None:
        self._optional, self._mono_s = optional, mono_s
        self._began_s = mono_s()
        self._spent_s = 0.0
        self._each_s = FIRST_ALLOWANCE_S
        self._lowest, self._highest = math.inf, -math.inf

    def choose(self, groups: Sequence[GroupOrigin]) -> list[Specimen]:
        """One specimen of each source that the training pass will not see, unless all its answers
        have the best reward so far. Then as many more as time allows, the worst and newest first.
        """
        rewards = [reward for group in groups for reward in group.rewards]
        self._lowest = min([self._lowest, *rewards])
        self._highest = max([self._highest, *rewards])
        covered = {source for group in groups for source in group.seen}
        needed, others = [], []
        for group in sorted(groups, key=lambda g: (self._solved(g), -g.finished_wall_s)):
            for specimen in group.specimens:
                if specimen.source in covered or self._solved(group):
                    others.append(specimen)
                else:
                    needed.append(specimen)
                covered.add(specimen.source)
        left_s = FIRST_ALLOWANCE_S + TIME_SHARE * (self._mono_s() - self._began_s) - self._spent_s
        room = min(MAX_OPTIONAL, int(left_s / self._each_s) - len(needed)) if self._optional else 0
        return [*needed, *others[: max(0, room)]]

    def charge(self, specimens: int, took_s: float) -> None:
        self._spent_s += took_s
        self._each_s = max(took_s / specimens, 1e-6)

    def _solved(self, group: GroupOrigin) -> bool:
        if not group.rewards:
            return False
        rewards_vary = self._lowest < self._highest
        return rewards_vary and group.rewards[0] == self._highest


class EvaluationProbes:
    """Keeps specimens of each source's worst answers, and of its last one."""

    def __init__(self) -> None:
        self._worst: dict[str, list[tuple[float, Specimen]]] = {}
        self._last: dict[str, Specimen] = {}

    def add(self, episode: Episode, sampling: Sampling) -> None:
        temperature = logprob_temperature(sampling.temperature, sampling.top_k)
        # With top_k = 1, SGLang applies the temperature only beside requests that are not greedy.
        if sampling.temperature not in (0, temperature):
            return
        reward = episode.reward
        rank = -math.inf if reward is None or math.isnan(reward) else reward
        spans = [
            (span, row)
            for row in episode.rows
            if row.sample.sources
            for span in spans_of(row.sample, len(row.prompt_ids))
        ]
        first_spans = {span.source: (span, row) for span, row in reversed(spans)}
        for source, (span, row) in first_spans.items():
            specimen = self._last[source] = specimen_of(span, row, temperature)
            ranked = sorted([*self._worst.get(source, ()), (rank, specimen)], key=lambda x: x[0])
            self._worst[source] = ranked[:WORST_ANSWERS]

    def specimens(self) -> list[Specimen]:
        worst = [specimen for ranked in self._worst.values() for _, specimen in ranked]
        return [*worst, *(last for last in self._last.values() if last not in worst)]
