"""What the agent adapter and the rollout role exchange beyond the protocol of an environment.

    rollout --- reply and Cue ---> step
    rollout <-- messages and Ask -- reset, step

The adapter sorts an agent's requests into conversations by their messages. The rollout role gives
each conversation one sequence of tokens, and another whenever a request does not extend it.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.protocol import Message, Tool
from torchtitan_rl_ft.task.rewards.judge import Ticket

END = "end"


class ModelError(Exception):
    """`get_reward` raises this if an agent has failed because its episode reached a limit."""


class Unsupported(Exception):
    """The job cannot serve the user's code. That never gets the error reward."""


@dataclass(frozen=True)
class Rules:
    """How an agent's requests are read: keys of `[environment]`, and fields of its `policy`."""

    keep_thinking: bool = False
    ignore_parameters: Sequence[str] = ()
    serves: bool = True
    reads_parameters: bool = True

    @property
    def appends(self) -> bool:
        """Whether the model sees its replies as it sampled them, whatever the agent sends back."""
        return self.keep_thinking or not self.serves


@dataclass(frozen=True)
class Ask:
    """What the next reply is for. The journal stores it."""

    row: int = 0
    """The number of the conversation, in the order in which they are opened. `reset` opens 0."""

    opens: bool = False
    """The step's messages begin a conversation. Otherwise they follow its last reply."""

    tools: list[Tool] = field(default_factory=list)
    """The tools of a new conversation."""

    stop: list[str] = field(default_factory=list)
    tool_choice: str | dict[str, Any] = "auto"
    """As in OpenAI's Chat Completions API."""

    key: str = field(default="", compare=False)
    """Lets the adapter recognize this request in a replay; see `Cue.expected`."""

    arguments: dict[str, Any] = field(default_factory=dict)
    """The chat template's arguments in a new conversation, besides those of the job."""

    max_tokens: int = 0
    """The agent's limit on the reply, if any."""

    kept: int = 0
    echo: list[Message] = field(default_factory=list)
    """The request consists of the first `kept` messages of the conversation's last one, of these,
    and of the step's messages. They end with the last reply, as the agent has sent it back. If
    there are none, the step's messages follow the tokens of that reply."""

    corrects: bool = False
    """The step's messages are no request, but the job's answer to a reply without a valid call."""

    unseen_errors: int = 0
    """The number of invalid calls in the conversation's last reply that the request leaves out."""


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

    exceeded: int = 0
    """If set, there is no reply, because `prompt_tokens` leave no room within this limit."""

    stop_string: str = ""
    """The request's stop string that has ended the reply, if any."""


class Asking:
    """The base of an environment that chooses its sequences."""

    ask = Ask()
    """The environment sets this before `reset` or `step` returns."""

    cue = Cue()
    """The host sets this before it calls `reset` or `step`."""

    mask = Mask()
    """The host sets this from environment.replay_ignore."""

    rules = Rules()
    """The host sets this from the keys."""

    timeout_s = 300.0
    """The host sets this from environment.timeout_s."""

    gate = ""
    """The host sets this to `Gate.address`, if the job has environment.endpoint_address."""

    frozen_groups: Sequence[str] = ()
    ticket: Ticket | None = None
    """The host sets these for asides.py: the names of the job's groups, and the way to ask them."""


def call_id(*identity: Any) -> str:
    """Agents print ids into prompts, so a seed must fix them. Mistral's templates require nine
    letters or digits."""
    digest = hashlib.sha256(repr(identity).encode()).digest()
    return base64.b64encode(digest, altchars=b"Aa")[:9].decode()
