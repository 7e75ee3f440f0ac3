"""What happened in a finished episode."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from msgspec import Struct

from torchtitan_rl_ft.environments.protocol import Message
from torchtitan_rl_ft.events.episodes import MEASURES, EpisodeSums, total

Outcome = Literal["done", "max_turns", "length", "timeout", "failed", "abandoned"]
"""An episode that has failed or was abandoned is unjudged."""


class Transcript(Struct):
    prompt: list[Message]
    messages: list[Message]
    """The replies, and the observations as the model saw them."""

    outcome: Outcome
    error: str
    """Why it timed out, failed or was abandoned."""

    turns: int
    calls: int
    call_errors: int
    recoveries: int
    """How often it continued on a new instance."""

    restarts: int
    """How often it started over, because a replay differed."""

    tool_s: float
    """Time in the environment, without recoveries."""

    recovery_s: float
    """Time in calls that a lost worker did not finish, and in replays."""


def sums_of(transcripts: Iterable[Transcript]) -> EpisodeSums:
    return total(
        {"finished": 1, t.outcome: 1} | {name: getattr(t, name) for name in MEASURES}
        for t in transcripts
    )
