"""The requests in flight on one engine, and how many more its queue takes."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import NamedTuple

from torchtitan_rl_ft.base.concurrency.repeats import doubling
from torchtitan_rl_ft.serving.engines.pair import Server
from torchtitan_rl_ft.serving.engines.samples import Leg
from torchtitan_rl_ft.serving.sampling.suspects import Isolation, SuspectPrompt
from torchtitan_rl_ft.serving.sampling.work import RoutedWork

FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.05, 1.0
"""An engine gets no request for this long after a refusal. It doubles until a sample starts."""

RELAX_S, RELAX_STEPS = 2.0, 10
"""A window doubles after each such time without a refusal, and ends after this many."""


class Move(NamedTuple):
    """Samples with this `load` were asked to leave for the slot `target`."""

    target: int
    load: float
    asked_s: float


@dataclass(eq=False)
class LaneRequest:
    """An *attempt*: some samples of one request, on one destination."""

    work: RoutedWork
    destination: Server
    lane: Lane
    samples: int
    suspect: SuspectPrompt | None
    isolation: Isolation
    sent_s: float
    heard_s: float
    """The time of its last token. Waiting behind older attempts counts as progress too."""
    queued: int
    """Its samples without a token yet."""
    queued_ahead: int
    legs: dict[Leg, int] = field(default_factory=dict)
    """Those that have not moved away, each with the index of its sample."""
    in_flight: int = 0
    context_tokens: int = 0
    """Of the samples in flight, each with the prompt."""
    streamed: bool = False
    forked: bool = False
    """Whether the prompt is sent once for all samples. SGLang then prefills it on its own, and
    afterwards puts the samples at the end of its queue."""
    answer: asyncio.Task[None] | None = None
    moves: dict[Leg | None, Move] = field(default_factory=dict)
    """The legs that were asked to move. None stands for the whole attempt."""

    @property
    def slot(self) -> int:
        return self.destination.slot

    def withdraw(self) -> None:
        """Close the connection, which removes the request from the engine."""
        if self.answer is not None:
            self.answer.cancel()


class Lane:
    """One engine, or one prefill/decode unit.

    SGLang does not wait for room in its queue: it refuses each sample that does not fit. After a
    refusal, a window limits the samples that have no token yet. Running samples do not count, so
    even a small window keeps the engine full.
    """

    def __init__(self) -> None:
        self.attempts: dict[LaneRequest, None] = {}
        """Oldest first."""
        self.trial: LaneRequest | None = None
        """The attempt of its one isolated suspect."""
        self.queued = 0
        self.heard_s = 0.0
        self._window = 0
        self._refused_s = self._paused_until_s = float("-inf")
        self._pauses = doubling(FIRST_PAUSE_S, LONGEST_PAUSE_S)

    def window(self, now_s: float) -> int | None:
        steps = (now_s - self._refused_s) / RELAX_S
        return self._window << int(steps) if steps < RELAX_STEPS else None

    def room(self, samples: int, now_s: float) -> int:
        """How many of `samples` to send now. They are split only if they exceed the window."""
        window = self.window(now_s)
        if window is None:
            return samples
        samples = min(samples, window)
        return samples if now_s >= self._paused_until_s and self.queued + samples <= window else 0

    def refused(self, attempt: LaneRequest, now_s: float) -> float:
        """Narrow the window. Returns the seconds until the next request may be sent."""
        fits = max(attempt.queued_ahead, attempt.samples // 2, 1)
        if attempt.sent_s >= self._paused_until_s:  # the refusals of one burst count once
            self._paused_until_s = now_s + next(self._pauses)
        self._window, self._refused_s = min(fits, self.window(now_s) or fits), now_s
        return self._paused_until_s - now_s

    def add(self, attempt: LaneRequest) -> None:
        self.attempts[attempt] = None
        self.queued += attempt.queued
        if attempt.isolation is not Isolation.NONE:
            self.trial = attempt

    def started(self, attempt: LaneRequest) -> None:
        """A sample has its first token."""
        attempt.queued -= 1
        self.queued -= 1
        self._pauses = doubling(FIRST_PAUSE_S, LONGEST_PAUSE_S)

    def remove(self, attempt: LaneRequest) -> None:
        was_oldest = attempt is self._oldest
        del self.attempts[attempt]
        self.queued -= attempt.queued
        if self.trial is attempt:
            self.trial = None
        if was_oldest and (oldest := self._oldest) is not None:
            oldest.heard_s = self.heard_s

    def has_decoded(self, tokens: int) -> bool:
        """Whether a sample of its attempts has got so many tokens here."""
        return any(leg.tokens >= tokens for attempt in self.attempts for leg in attempt.legs)

    def progress_s(self, attempt: LaneRequest) -> float:
        """When the attempt last advanced. Only the oldest has nobody to wait for."""
        return attempt.heard_s if attempt is self._oldest else self.heard_s

    @property
    def _oldest(self) -> LaneRequest | None:
        return next(iter(self.attempts), None)
