"""Chooses which samples a trainer checks among those that no training pass sees.

A badly broken engine gets every answer wrong, so its prompt groups have equal rewards and are never
trained. The same blind spot covers masked, filtered and evaluated samples. So guard.py has a
trainer group score a few of them. Such a check is a *probe*, and each *specimen* (a token sequence
with the engine's log-probs) in it costs a forward pass.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.derived.evaluation import Sampling
from torchtitan_rl_ft.journal.samples import logprob_temperature
from torchtitan_rl_ft.journal.specimens import Specimen
from torchtitan_rl_ft.rollout.episode import Episode
from torchtitan_rl_ft.rollout.wrong_engines.origins import GroupOrigin, spans_of, specimen_of

TIME_SHARE, FIRST_ALLOWANCE_S = 0.002, 0.25
"""The time budget for probes, in which a trainer scores samples to check the engines, is
`TIME_SHARE` of the elapsed time, plus `FIRST_ALLOWANCE_S`. Samples beyond those needed to cover
every engine are added only while it lasts."""

MAX_OPTIONAL = 16
"""The most samples that are checked for one batch beyond those needed to cover every engine."""

WORST_ANSWERS = 2
"""How many of each engine's lowest-rewarded answers are checked after an evaluation."""


class BatchProbes:
    """Chooses the specimens (token sequences with an engine's log-probs) that a trainer checks
    before each training step, within a time budget.

    With `optional=False`, it chooses only the specimens that are needed to cover every engine.
    """

    def __init__(self, optional: bool, mono_s: Callable[[], float] = clock.real) -> None:
        self._optional, self._mono_s = optional, mono_s
        self._began_s = mono_s()
        self._spent_s = 0.0
        self._each_s = FIRST_ALLOWANCE_S
        """The time per checked sample in the last probe, to estimate how many fit the budget."""
        self._lowest, self._highest = math.inf, -math.inf
        """The lowest and the highest reward seen so far, by which `_solved` judges a group."""

    def choose(self, groups: Sequence[GroupOrigin]) -> list[Specimen]:
        """Return the specimens to check from these prompt groups.

        Each source (an incarnation of an engine) that the training pass will not see gets one
        specimen, unless all its answers have the best reward so far. More specimens follow as far
        as the time budget allows. Groups with an answer below the best reward come first, and among
        them the newest.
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
        """Charge the time that a probe of this many `specimens` has taken to the budget."""
        self._spent_s += took_s
        self._each_s = max(took_s / specimens, 1e-6)

    def _solved(self, group: GroupOrigin) -> bool:
        """Return whether even the group's worst answer has the best reward seen so far, which a
        broken engine would hardly earn.

        While all rewards so far are equal, they show nothing, and no group counts as solved.
        """
        if not group.rewards:
            return False
        rewards_vary = self._lowest < self._highest
        return rewards_vary and group.rewards[0] == self._highest


class EvaluationProbes:
    """Collects each engine's lowest-rewarded answers in an evaluation, and its last answer.

    A trainer checks their log-probs before the evaluation's result is recorded.
    """

    def __init__(self) -> None:
        self._worst: dict[str, list[tuple[float, Specimen]]] = {}
        self._last: dict[str, Specimen] = {}

    def add(self, episode: Episode, sampling: Sampling) -> None:
        """Record a finished episode as the last answer of each engine that worked on it, and
        perhaps as one of its worst. An episode without a reward ranks lowest."""
        temperature = logprob_temperature(sampling.temperature, sampling.top_k)
        # With top_k = 1, SGLang applies the temperature to the log-probs only if the batch also has
        # requests that are not greedy. A trainer cannot reproduce such log-probs, so skip them.
        if sampling.temperature not in (0, temperature):
            return
        reward = episode.reward
        rank = -math.inf if reward is None or math.isnan(reward) else reward
        spans = [
            (span, sequence)
            for sequence in episode.sequences
            if sequence.sample.sources
            for span in spans_of(sequence.sample, len(sequence.prompt_ids))
        ]
        first_spans = {span.source: (span, sequence) for span, sequence in reversed(spans)}
        for source, (span, sequence) in first_spans.items():
            specimen = self._last[source] = specimen_of(span, sequence, temperature)
            ranked = sorted([*self._worst.get(source, ()), (rank, specimen)], key=lambda x: x[0])
            self._worst[source] = ranked[:WORST_ANSWERS]

    def specimens(self) -> list[Specimen]:
        """Return the specimens to check: each engine's worst answers, and its last answer unless
        that is among them."""
        worst = [specimen for ranked in self._worst.values() for _, specimen in ranked]
        return [*worst, *(last for last in self._last.values() if last not in worst)]
