"""Finds the prompt that makes engines fail, among those that were in flight with it.

    one failure, after it gave tokens     NONE    the engine had read it, so it runs like any other
    one failure, before any token         APART   from other suspects, until its first token
    more failures                         ALONE   on an engine that has just answered a probe

A prompt is cleared when it finishes, or when each of its samples that failed gets past that point.
It is deadly once two engines have died while it was their only suspect, the last with nothing else
to do. Engines that are killed at random hit different suspects, because these take turns.

A verdict can be wrong, and all episodes of a game may begin with one prompt. So a prompt that has
finished before takes more deaths, and every verdict expires: the prompt then gets one more trial.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

from torchtitan_rl_ft.serving.engines.engine import Engine, Incident
from torchtitan_rl_ft.serving.sampling.work import RoutedWork

DEATHS = 2
DEATHS_AFTER_FINISHING = 8
"""Such a prompt is harmless, but one of its samples may still kill every engine."""

FINISHED_PROMPTS = 2**16
"""The number of finished prompts that are remembered."""

FIRST_REFUSALS = 6
"""A verdict expires after refusing this many requests, and each later one after twice as many. A
time limit would not do: refusals are so quick that a job can lose all its prompts within it."""

MAX_EXCUSES = 16
"""After this many failures of isolated suspects without any finished request, the engines are the
likelier cause, and their deaths count as restarts again."""


class Isolation(Enum):
    NONE = "none"
    APART = "apart"
    ALONE = "alone"


@dataclass(eq=False)
class SuspectPrompt:
    """The failures of one prompt since it last advanced."""

    deaths_to_convict: int
    refusals: int = 0
    expires_at_refusals: int = FIRST_REFUSALS
    failures: int = 0
    isolation: Isolation = Isolation.NONE
    reached_tokens: dict[int, int] = field(default_factory=dict)
    """By the index of each sample that is not cleared: the most tokens that it had at a failure."""
    slots: set[int] = field(default_factory=set)
    incidents: set[Incident] = field(default_factory=set)
    trials: list[list[Incident]] = field(default_factory=list)
    """For each failure in isolation, the incidents of the engines involved."""

    @property
    def deaths(self) -> int:
        return sum(any(incident.fatal for incident in trial) for trial in self.trials)

    @property
    def deadly(self) -> bool:
        return self.deaths >= self.deaths_to_convict


class Suspects(dict[Hashable, SuspectPrompt]):
    """The suspects by prompt. An entry outlives its request, so a deadly prompt is known again in
    the next epoch."""

    def __init__(self) -> None:
        self._excuses = 0
        self._finished: OrderedDict[int, None] = OrderedDict()

    def about(self, work: RoutedWork) -> SuspectPrompt | None:
        """The record of its prompt, unless only other parts of the request are suspected."""
        suspect = self.get(work.prompt)
        if suspect is None or suspect.deadly or not work.prompt_was_read:
            return suspect
        return suspect if any(i in suspect.reached_tokens for i in work.indices) else None

    def finished(self, prompt: Hashable) -> None:
        self._excuses = 0
        self.pop(prompt, None)
        self._finished[key := hash(prompt)] = None
        self._finished.move_to_end(key)
        if len(self._finished) > FINISHED_PROMPTS:
            self._finished.popitem(last=False)

    def clear_samples(self, prompt: Hashable, indices: Iterable[int]) -> None:
        """These samples are harmless. Their siblings on other engines may not be."""
        suspect = self.get(prompt)
        if suspect is None:
            return
        for index in indices:
            suspect.reached_tokens.pop(index, None)
        if not suspect.reached_tokens:
            del self[prompt]

    def refused(self, suspect: SuspectPrompt) -> None:
        """Record that a request was refused because its prompt is deadly."""
        self._excuse(suspect.incidents)
        suspect.refusals += 1
        if suspect.refusals >= suspect.expires_at_refusals:
            suspect.refusals, suspect.expires_at_refusals = 0, 2 * suspect.refusals
            suspect.deaths_to_convict = suspect.deaths + 1

    def failed(
        self,
        prompt: Hashable,
        engines: Sequence[Engine],
        *,
        earlier: int,
        isolated: bool,
        was_read: bool,
        lengths: Mapping[int, int],
        left_stall: Incident | None,
    ) -> None:
        """Record a failed attempt, which began after `earlier` failures. Concurrent attempts with
        the same prompt thus count once.

        `left_stall` is the incident of a stalled engine that the samples have left before. It is no
        failure of the prompt, but is excused with the others if the prompt proves deadly.
        """
        deaths = DEATHS_AFTER_FINISHING if hash(prompt) in self._finished else DEATHS
        suspect = self.setdefault(prompt, SuspectPrompt(deaths))
        incidents = [engine.incident for engine in engines]
        suspect.failures = max(suspect.failures, min(earlier, suspect.failures) + 1)
        for index, tokens in lengths.items():
            suspect.reached_tokens[index] = max(tokens, suspect.reached_tokens.get(index, 0))
        suspect.slots.update(engine.slot for engine in engines)
        suspect.incidents.update(incidents, [left_stall] if left_stall else [])
        if suspect.failures > 1:
            suspect.isolation = Isolation.ALONE
        elif not was_read:
            suspect.isolation = Isolation.APART
        if isolated:
            suspect.trials.append(incidents)
            self._excuses += 1
            self._excuse(incidents)

    def _excuse(self, incidents: Iterable[Incident]) -> None:
        """Keep these deaths out of their slots' restart budgets."""
        for incident in incidents:
            incident.excused |= self._excuses <= MAX_EXCUSES
