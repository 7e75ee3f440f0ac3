"""The protocol of an environment. Environments see chat messages, never tokens."""

from __future__ import annotations

from collections import deque
from typing import Any, Protocol

Message = dict[str, Any]
"""A chat message with "role" and "content". A reply may also have "reasoning_content" and

    "tool_calls": [{"id": ..., "type": "function", "function": {"name": ..., "arguments": {...}}}]

With "reasoning_content", it also has "text", the reply before parsing.
A call's id is unique, and stays the same if a recovery repeats the call. A call that must not run
has "error", the text to answer it with. An observation that reports an error has "error": True."""

Tool = dict[str, Any]
"""A JSON schema, as `transformers.utils.get_json_schema` returns it."""


class Environment(Protocol):
    """Plays one episode at a time. Each method may be `async`. An exception means that the instance
    is lost, and `environment.recovery` applies.

    Optional methods:
        get_reward(): A last reward or None, once the episode is done or has reached a limit.
        close(): Ends an episode. The instance may be reset afterwards.
        state_dict(), load_state_dict(state): A snapshot, for `environment.recovery = "resume"`.

    Optional attribute:
        has_reward: False if neither `step` nor `get_reward` ever gives one.
    """

    def reset(self, row: dict[str, Any], seed: int) -> tuple[list[Message], list[Tool]]:
        """Start an episode, and return its whole prompt and its tools. `row` has the columns of the
        data row, and its messages in "prompt"; without data, at most a system message."""
        ...

    def step(self, message: Message) -> tuple[list[Message], float | None, bool]:
        """Act on the model's reply. Returns the observations, a reward, and whether the episode is
        done."""
        ...


class Busy(Exception):
    """`reset` raises this to be called again later, because other episodes hold a resource."""


unsent_warnings: deque[str] = deque(maxlen=16)


def warn(text: str) -> None:
    """Show a warning on the job's console, once for each text. Any thread may call it."""
    unsent_warnings.append(text)
