"""What the agent adapter and the rollout role exchange beyond the protocol of an environment.

    rollout --- reply and Cue ---> step
    rollout <-- messages and Ask -- reset, step

A row is one append-only sequence of tokens. Only an agent can give an episode more than one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.protocol import Tool

END = "end"


class ModelError(Exception):
    """`get_reward` raises this if an agent has failed because its episode reached a limit."""


class Unsupported(Exception):
    """The job cannot serve the user's code. That never gets the error reward."""


@dataclass(frozen=True)
class Ask:
    """What the next reply is for. The journal stores it."""

    row: int = 0
    """Rows are numbered in the order in which they are opened. `reset` opens row 0."""

    opens: bool = False
    """The step's messages are the prompt of a new row. Otherwise they follow its last reply."""

    tools: list[Tool] = field(default_factory=list)
    """The tools of a new row."""

    stop: list[str] = field(default_factory=list)
    tool_choice: str | dict[str, Any] = "auto"
    """As in OpenAI's Chat Completions API."""

    key: str = field(default="", compare=False)
    """Lets the adapter recognize this request in a replay; see `Cue.expected`."""


@dataclass(frozen=True)
class Cue:
    """Accompanies a reply. For `reset`, only `expected` is set."""

    prompt_tokens: int = 0
    completion_tokens: int = 0
    finish_reason: str = "stop"
    expected: str = ""
    """In a replay, the key of the request that the journal has next, or END."""

    place: str = ""
    """Tells this reply from the others of its group, whatever the order of parallel requests."""


class Asking:
    """The base of an environment that chooses its rows."""

    ask = Ask()
    """The environment sets this before `reset` or `step` returns."""

    cue = Cue()
    """The host sets this before it calls `reset` or `step`."""

    mask = Mask()
    """The host sets this from environment.replay_ignore."""

    timeout_s = 300.0
    """The host sets this from environment.timeout_s."""

    gate = ""
    """The host sets this to `Gate.address`, if the job has environment.endpoint_address."""
