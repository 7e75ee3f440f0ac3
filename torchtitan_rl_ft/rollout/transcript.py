"""What happened in a finished episode."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from torchtitan_rl_ft.environments.protocol import Message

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
