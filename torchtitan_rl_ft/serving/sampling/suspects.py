"""Finds the prompt that makes engines fail, among those that were in flight with it.

    one failure, after it gave tokens     NONE    the engine had read it, so it runs like any other
    one failure, before any token         APART   from other suspects, until its first token
    more failures                         ALONE   on an engine that has just answered a probe

A prompt is cleared when it finishes, or gets past the point of its failures. It is deadly once two
engines have died while it was their only suspect, the last with nothing else to do. Engines that
are killed at random hit different suspects, because these take turns.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum

from torchtitan_rl_ft.engines.engine import Engine, Incident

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

    failures: int = 0
    isolation: Isolation = Isolation.NONE
    reached_tokens: int = 0
    """The most tokens that its samples had together at a failure."""
    slots: set[int] = field(default_factory=set)
    incidents: set[Incident] = field(default_factory=set)
    trials: list[list[Incident]] = field(default_factory=list)
    """For each failure in isolation, the incidents of the engines involved."""

    @property
    def deadly(self) -> bool:
        return sum(any(incident.fatal for incident in trial) for trial in self.trials) >= 2


class Suspects(dict[Hashable, SuspectPrompt]):
    """The suspects by prompt. An entry outlives its request, so a deadly prompt is known again in
    the next epoch."""

    _excuses = 0

    def finished(self, prompt: Hashable) -> None:
        self._excuses = 0
        self.pop(prompt, None)

    def failed(
        self,
        prompt: Hashable,
        engines: Sequence[Engine],
        *,
        earlier: int,
        isolated: bool,
        was_read: bool,
        tokens: int,
    ) -> None:
        """Record a failed attempt, which began after `earlier` failures. Concurrent attempts with
        the same prompt thus count once."""
        suspect = self.setdefault(prompt, SuspectPrompt())
        incidents = [engine.incident for engine in engines]
        suspect.failures = max(suspect.failures, min(earlier, suspect.failures) + 1)
        suspect.reached_tokens = max(suspect.reached_tokens, tokens)
        suspect.slots.update(engine.slot for engine in engines)
        suspect.incidents.update(incidents)
        if suspect.failures > 1:
            suspect.isolation = Isolation.ALONE
        elif not was_read:
            suspect.isolation = Isolation.APART
        if isolated:
            suspect.trials.append(incidents)
            self._excuses += 1
            self.excuse(incidents)

    def excuse(self, incidents: Iterable[Incident]) -> None:
        """Keep these deaths out of their slots' restart budgets."""
        for incident in incidents:
            incident.excused |= self._excuses <= MAX_EXCUSES
