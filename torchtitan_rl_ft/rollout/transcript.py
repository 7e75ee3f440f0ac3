"""What happened in a finished episode."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal

from msgspec import Struct

from torchtitan_rl_ft.base.events.episodes import MEASURES, EpisodeSums, total
from torchtitan_rl_ft.task.environments.protocol import Message

Outcome = Literal["done", "max_turns", "length", "error", "timeout", "failed", "abandoned"]
"""An "error" or a "timeout" gets the reward that the user has set for it. An episode that has
failed or was abandoned is unscored."""

LIMITS = ("max_turns", "length")


class Transcript(Struct):
    prompt: list[Message]
    messages: list[Message]
    """The replies, and the observations as the model saw them. Of a later sequence's prompt, this
    has the messages after the last reply in it."""

    outcome: Outcome
    error: str
    """Why it ended in an error, timed out, failed or was abandoned."""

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

    rows: list[dict[str, Any]] = []
    """The "prompt" and the "messages" of each sequence, if there are several. If a sequence
    "continues" the conversation of another, its prompt leaves out the messages that have stayed the
    same."""

    cut_messages: int = 0
    """The observations that lost their middle."""

    refused_requests: int = 0
    """The requests of its agent that were too long."""


def sums_of(transcripts: Iterable[Transcript]) -> EpisodeSums:
    return total(
        {"finished": 1, t.outcome: 1} | {name: getattr(t, name) for name in MEASURES}
        for t in transcripts
    )
