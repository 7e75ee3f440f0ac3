"""Defines the interface that a user's environment implements, for episodes of several turns.

An environment sees chat messages, and never tokens. The job hosts it in a worker process
(`hosting.py`), and converts between its messages and the model's tokens.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Protocol

from torchtitan_rl_ft.task.plugins.failures import Busy as Busy

Message = dict[str, Any]
"""A chat message: a dict with `"role"` and `"content"`.

If the model thinks, its reply also has the thinking in `"reasoning_content"`, and the whole
unparsed reply in `"text"`. If the model calls tools, its reply has `"tool_calls"`. A call's `"id"`
is unique, and stays the same if the job repeats the call after a fault.

A call that the model has written wrongly has an `"error"`. Do not run such a call, but answer it
with that text. When one of your observations reports an error, add `"error": True` to it.

Example:
    ```python
    function = {"name": "lookup", "arguments": {"name": "Tom"}}
    call = {"id": "call_1", "type": "function", "function": function}
    reply = {"role": "assistant", "content": "", "tool_calls": [call]}
    ```
"""

Tool = dict[str, Any]
"""The JSON schema of a tool that the model may call, as `transformers.utils.get_json_schema`
returns it."""


class Environment(Protocol):
    """A class that answers the model's replies and rewards them. `environment.factory` names it.

    The job constructs it with `environment.options` as keyword arguments. An instance plays one
    episode at a time, and each method may be `async`. After an exception, the job discards the
    instance and tries again with a new one, as `environment.recovery` says.

    These members are optional:

    * `get_reward()` returns a final reward or `None`. The job calls it when the episode is done or
      has reached a limit. Like the reward of `step`, it may be a dict with `"score"`, whose other
      numbers become metrics.
    * `close()` ends an episode. The job may then reset the instance for another one.
    * `state_dict()` and `load_state_dict(state)` save and restore an episode, for
      `environment.recovery = "resume"`.
    * `has_reward = False` declares that only `rl.reward` scores the episodes.

    Example:
        ```python
        from torchtitan_rl_ft import Message


        class Guess:
            def reset(self, row: dict, seed: int):
                self.number = seed % 10
                return [*row["prompt"], {"role": "user", "content": "Guess my digit."}], []

            def step(self, message: Message):
                if message["content"].strip() == str(self.number):
                    return [], 1.0, True
                return [{"role": "user", "content": "No."}], 0.0, False
        ```
    """

    def reset(self, row: dict[str, Any], seed: int) -> tuple[list[Message], list[Tool]]:
        """Start an episode.

        Args:
            row: The columns of the data row, with its messages in `"prompt"`. In a job without
                data, `"prompt"` has at most a system message.
            seed: The seed for random choices. The episodes of a prompt group share it.

        Returns:
            The messages of the whole prompt, and the tools that the model may call.

        Raises:
            Busy: The episode cannot start yet.
        """
        ...

    def step(self, message: Message) -> tuple[list[Message], float | dict[str, Any] | None, bool]:
        """Act on a reply of the model.

        Args:
            message: The reply, with any tool calls already parsed.

        Returns:
            The observations that the model sees next, this step's reward or `None`, and whether the
            episode is done.

        Raises:
            ConnectionError: A service that the environment needs is down. This never gets
                `environment.error_reward`.
        """
        ...


unsent_warnings: deque[str] = deque(maxlen=16)
"""The newest texts passed to `warn`. The environment's worker sends them with its next answer."""


def warn(text: str) -> None:
    """Show a warning from an environment, a tool or an agent on the job's console.

    Any thread of an environment's worker may call it. In other processes, such as a reward's
    worker, it has no effect.

    Args:
        text: The warning. The job shows each text once.
    """
    unsent_warnings.append(text)
