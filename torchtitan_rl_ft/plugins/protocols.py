"""The interfaces of plug-ins: a data source, a reward, and a filter of prompt groups."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

if TYPE_CHECKING:  # an environment's interpreter may lack it
    from tokenizers import Tokenizer

PROMPT_CHARS = 120

_OPTIONAL = ("columns", "raw", "origin")  # stored only when a source sets them


@dataclass(frozen=True)
class Prompt:
    """One prompt in one epoch. All fields must be plain JSON, because the journal stores them."""

    text: str
    """The text that the model continues, with the chat template applied."""

    answer: Any = None
    """What the reward needs to judge a response."""

    epoch: int = 0
    """The number of complete passes over the source before this one."""

    index: int = 0
    """The position of the prompt in the source. (epoch, index) identifies and seeds a rollout."""

    columns: dict[str, Any] = field(default_factory=dict, hash=False)
    """Every column of the data row that the prompt came from."""

    raw: str | list[dict[str, Any]] | None = field(default=None, hash=False)
    """The prompt before the chat template: text, or chat messages."""

    origin: str = ""
    """Where the row is, for messages: "train.jsonl, line 13"."""

    @property
    def question(self) -> str:
        """The last message, without the chat template where the source kept it."""
        raw = self.raw or self.text
        return raw if isinstance(raw, str) else str(raw[-1].get("content"))

    def to_json(self) -> dict[str, Any]:
        return {k: v for k, v in asdict(self).items() if v or k not in _OPTIONAL}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Prompt:
        return cls(**{k: data[k] for k in cls.__dataclass_fields__ if k in data})


def describe_prompt(prompt: Prompt) -> str:
    text = prompt.question
    shown = text if len(text) <= PROMPT_CHARS else f"{text[:PROMPT_CHARS]}..."
    what = f"prompt {shown!r}" if text else "row"
    return f"{what} ({prompt.origin or f'number {prompt.index}'})"


@dataclass(frozen=True)
class Response:
    """One sampled answer."""

    text: str
    """Decoded without end, padding, start and unknown tokens. Other special tokens, such as tags,
    stay. In an episode with an environment, this is the last reply."""

    token_ids: Sequence[int]
    """As sampled, the end token included. Observations stand between the replies. The rows of an
    agent's episode follow one another, without their prompts."""

    finish_reason: str
    """Either "stop" (an end token) or "length" (cut at rollout.max_response_tokens)."""

    messages: Sequence[dict[str, Any]] = field(default=(), hash=False)
    """With an environment, all chat messages after the prompt. Each reply appears once, even if an
    agent repeats it in the prompt of another row."""

    transcript: str = ""
    """With an environment, the text of all of `token_ids`."""


@dataclass(frozen=True)
class PluginContext:
    """The only argument to the constructor of a plug-in class."""

    seed: int
    """rl.seed."""

    tokenizer: Tokenizer
    model_path: Path
    """HF directory of the initial model (tokenizer_config.json with the chat template)."""

    options: dict[str, Any] = field(default_factory=dict)
    """The query part of `module:name?key=value&key=value`, as text."""


@runtime_checkable
class DataSource(Protocol):
    """Yields prompts in an order that depends only on the seed and the position."""

    def next(self, n: int) -> Sequence[Prompt]:
        """The next `n` prompts; fewer only if the source is permanently exhausted."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """The position, as JSON. The journal stores it with the prompts drawn so far."""
        ...

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume from a position. Raises ValueError if it belongs to another source."""
        ...


@runtime_checkable
class HeldOutSource(Protocol):
    """A data source that also has prompts for evaluation."""

    def held_out(self, n: int) -> Sequence[Prompt]:
        """At most `n` prompts that `next` never gives, the same ones on every call."""
        ...


class Reward(Protocol):
    """A function, or a class constructed with a PluginContext. Called in a worker thread with
    one response at a time; an `async def` is awaited on the event loop instead, all samples of
    a group at once.

    Returns a finite number; None (or NaN) when the response cannot be judged: it is then kept
    out of the loss. An exception counts as a failure of the prompt. `close()`, if there is one,
    is called at the end.

    This holds for a reward named `module:name`. Named `file.py:name`, or with rl.isolate_rewards,
    it runs in worker processes, where an exception leaves the response unjudged
    (docs/reference/rewards.md).
    """

    def __call__(self, prompt: Prompt, response: Response) -> Any: ...


class GroupFilter(Protocol):
    """A function, or a class constructed with a PluginContext."""

    def __call__(self, prompt: Prompt, rewards: Sequence[float]) -> str | None:
        """Why the rolled-out group is not worth training on, or None to keep it. `rewards`
        holds NaN where there is none."""
        ...
