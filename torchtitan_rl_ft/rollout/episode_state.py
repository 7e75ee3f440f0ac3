"""The journaled records of an episode, and the state that follows from them. No effects.

    Start  Reply Observation  Reply Observation  ...  End

A Recovery can stand anywhere in between. Another Start begins the episode again.

An agent's observation names the row that it and the next reply belong to, and can open a new one.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass, field

from msgspec import Struct

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.journal.samples import NOT_SAMPLED, Column, Ids, Sample
from torchtitan_rl_ft.rollout.episode import Row
from torchtitan_rl_ft.rollout.episode_end import End
from torchtitan_rl_ft.rollout.serving_client import row_label
from torchtitan_rl_ft.rollout.transcript import Outcome, Transcript
from torchtitan_rl_ft.task.data.dialogue import ChatFormat, Dialogue
from torchtitan_rl_ft.task.environments.asking import END, Ask, Cue
from torchtitan_rl_ft.task.environments.protocol import Message, Tool
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.rewards.scores import storable


class EpisodeStart(Struct, tag=True, omit_defaults=True):
    """The result of `reset`."""

    id: str
    messages: list[Message]
    tools: list[Tool]
    prompt_ids: list[int]
    took_s: float
    ask: Ask | None = None
    hash_seed: str = ""
    """That of the worker, which a fork takes from the script."""


class Reply(Struct, tag=True):
    """Durable before the environment sees it."""

    sample: Sample


class Observation(Struct, tag=True, omit_defaults=True):
    messages: list[Message]
    ids: Ids
    """All tokens between the row's last reply and its next one, or the prompt of a new row."""

    reward: float | None
    done: bool
    took_s: float
    ask: Ask | None = None
    """None: the row of the last reply goes on."""

    digest: str = ""
    """See `Step.digest`."""

    extras: dict[str, float] = {}
    """The figures that came with `reward`."""

    def __post_init__(self) -> None:
        self.ids = Column("i", self.ids)

    @property
    def opens(self) -> bool:
        return bool(self.ask and self.ask.opens)

    @property
    def news(self) -> list[Message]:
        """The messages, without the history that a new row's prompt repeats."""
        replies = [n for n, m in enumerate(self.messages, 1) if m["role"] == "assistant"]
        return self.messages[replies[-1] :] if self.opens and replies else self.messages


class EpisodeRecovery(Struct, tag=True):
    took_s: float


Record = EpisodeStart | Reply | Observation | EpisodeRecovery | End


@dataclass
class Turn:
    reply: Sample
    message: Message
    ask: Ask
    """What the reply answers."""

    prompt_tokens: int
    """The length of its row before the reply."""

    after: Sequence[int] | None
    """The tokens of the observation before the reply. None for the first reply of a row."""

    observation: Observation | None = None
    """The result of the reply's step. It may belong to another row."""

    sent: Message | None = None
    """`message` as the environment gets it, once that was needed."""


@dataclass
class RowState:
    prompt: list[Message]
    prompt_ids: Ids
    dialogue: Dialogue
    label: int
    """See `row_label`."""

    parts: list[Turn | Observation] = field(default_factory=list)
    used: int = 0
    """The number of tokens in `parts`."""

    def tokens(self, *, trailing: bool) -> Sample:
        """All tokens after the prompt. `trailing`: also an observation after the last reply."""
        row = Sample()
        for part in self.parts:
            if isinstance(part, Turn):
                at, reply = len(row.output_ids), part.reply
                row.sources += [(at + start, at + end, by) for start, end, by in reply.sources]
                row.output_ids += reply.output_ids
                row.logprobs += reply.logprobs
                row.versions += reply.versions
            elif trailing or part is not self.parts[-1]:
                row.output_ids += part.ids
                row.logprobs += Column("f", [0.0]) * len(part.ids)
                row.versions += Column("i", [NOT_SAMPLED]) * len(part.ids)
        replies = [part.reply for part in self.parts if isinstance(part, Turn)]
        row.min_version = min((reply.min_version for reply in replies), default=0)
        row.max_version = max((reply.max_version for reply in replies), default=0)
        return row

    def messages(self) -> list[Message]:
        return [m for p in self.parts for m in ([p.message] if isinstance(p, Turn) else p.messages)]


class EpisodeState:
    def __init__(self, config: Sections, chat: ChatFormat, prompt: Prompt, held_out: bool) -> None:
        self._config, self.chat = config, chat
        self.open_dialogue = functools.partial(chat.open, prompt)
        self.max_tokens = config.rollout.response_limit(held_out)
        self.max_row_tokens = config.rollout.max_prompt_tokens + self.max_tokens
        self.start: EpisodeStart | None = None
        self.rows: list[RowState] = []
        self.ask = Ask()
        """What the next reply is for."""
        self.turns: list[Turn] = []
        self.snapshot: str | None = None
        self.end: End | None = None
        self.restarts = self._recoveries = 0
        self._tool_s = self._recovery_s = 0.0

    def apply(self, record: Record, snapshot: str | None = None) -> None:
        match record:
            case EpisodeStart():
                self.restarts += bool(self.turns)
                self.start, self.rows, self.ask = record, [], record.ask or Ask()
                self._open(record.messages, record.tools, Column("i", record.prompt_ids))
                self.turns, self.snapshot = [], None
                self._recovery_s += self._tool_s
                self._tool_s = record.took_s
            case Reply(sample):
                row, cut = self.row, sample.finish_reason == "length"
                after = next((p.ids for p in row.parts[-1:] if isinstance(p, Observation)), None)
                message = row.dialogue.parse(
                    sample.output_ids,
                    truncated=cut,
                    after=after,
                    stop=self.ask.stop,
                    tool_choice=self.ask.tool_choice,
                )
                before = len(row.prompt_ids) + row.used
                self.turns.append(Turn(sample, message, self.ask, before, after))
                row.parts.append(self.turns[-1])
                row.used += len(sample.output_ids)
            case Observation():
                self.ask = record.ask or Ask(self.ask.row)
                if record.opens:
                    self._open(record.messages, self.ask.tools, record.ids)
                else:
                    self.row.parts.append(record)
                    self.row.used += len(record.ids)
                self.turns[-1].observation, self.snapshot = record, snapshot
                self._tool_s += record.took_s
            case EpisodeRecovery():
                self._recoveries += 1
                self._recovery_s += record.took_s
            case End("failed" | "abandoned"):
                self.end = record
                self._recovery_s += record.took_s
            case End():
                self.end = record
                self._tool_s += record.took_s

    def _open(self, prompt: list[Message], tools: list[Tool], ids: Ids) -> None:
        label = row_label([*(row.prompt_ids for row in self.rows), ids])
        self.rows.append(RowState(prompt, ids, self.open_dialogue(prompt, tools), label))

    @property
    def row(self) -> RowState:
        """The row of the next reply."""
        return self.rows[self.ask.row]

    @property
    def observations(self) -> list[Observation]:
        return [turn.observation for turn in self.turns if turn.observation is not None]

    @property
    def room(self) -> int:
        """How many more tokens `row` can take. A later row's prompt holds history, so it may exceed
        rollout.max_prompt_tokens, at the cost of the response."""
        after_prompt = self.max_row_tokens - len(self.row.prompt_ids)
        limit = min(self.max_tokens, after_prompt) if self.ask.row else self.max_tokens
        return limit - self.row.used

    @property
    def outcome(self) -> Outcome | None:
        """Why neither a step nor a reply follows, or None."""
        if not self.turns:
            return None
        last = self.turns[-1]
        if last.observation is None:
            return "length" if last.reply.finish_reason == "length" else None
        if last.observation.done:
            return "done"
        if len(self.turns) >= self._config.environment.max_turns:
            return "max_turns"
        return "length" if self.room <= 0 else None

    @property
    def reward(self) -> float | None:
        """The sum of the environment's rewards. None if it gave none."""
        assert self.end is not None
        given = [r.reward for r in (*self.observations, self.end) if r.reward is not None]
        return sum(given) if given else None

    @property
    def extras(self) -> dict[str, float]:
        """The sum of each figure that came with the environment's rewards."""
        assert self.end is not None
        sums: dict[str, float] = {}
        for record in (*self.observations, self.end):
            for name, value in record.extras.items():
                sums[name] = storable(sums.get(name, 0.0) + value)
        return sums

    def trained_rows(self) -> list[Row]:
        """The rows that have a reply, or else one without tokens after its prompt."""
        rows = [
            Row(row.prompt_ids.tolist(), row.tokens(trailing=False))
            for row in self.rows
            if row.parts
        ]
        rows = rows or [Row(self.start.prompt_ids if self.start else [], Sample())]
        for row in rows:
            row.sample.finish_reason = "length" if self.outcome == "length" else "stop"
        return rows

    def sent(self, turn: Turn) -> Message:
        """A reply as the environment gets it."""
        if turn.sent is None:
            turn.sent = turn.message
            if "reasoning_content" in turn.message:
                turn.sent = turn.message | {"text": self.text(turn, opening_tag=True)}
        return turn.sent

    def cue(self, number: int, sample: int) -> Cue:
        """For the step after reply `number`, or for `reset` if that is 0. `sample` is the
        episode's number in its group."""
        turn = self.turns[number - 1] if number else None
        journaled = turn.observation if turn else self.start
        expected = journaled.ask.key if journaled and journaled.ask else ""
        if turn is None:
            return Cue(expected=expected)
        if turn.observation and turn.observation.done:
            expected = END
        place = f"{sample}.{self.rows[turn.ask.row].label}.{turn.prompt_tokens}"
        tokens, reason = len(turn.reply.output_ids), str(turn.reply.finish_reason)
        return Cue(turn.prompt_tokens, tokens, reason, expected, place)

    def text(self, turn: Turn, *, opening_tag: bool) -> str:
        """See `Dialogue.text`."""
        dialogue, ids = self.rows[turn.ask.row].dialogue, turn.reply.output_ids
        return dialogue.text(ids, after=turn.after, stop=turn.ask.stop, opening_tag=opening_tag)

    def last_text(self, prompt: str) -> str:
        """The last reply as rewards get it, together with `prompt`. Empty if there is none."""
        if not self.turns:
            return ""
        turn = self.turns[-1]
        text = self.text(turn, opening_tag=False)
        return self.rows[turn.ask.row].dialogue.tag_before(text, prompt, turn.after) + text

    def open_thought(self) -> str:
        """The start tag of the thought in which the last reply begins, if any."""
        if not self.turns:
            return ""
        turn = self.turns[-1]
        return self.rows[turn.ask.row].dialogue.thinking_at(turn.after).opened

    def messages(self, *, trailing: bool) -> list[Message]:
        """What followed the first prompt, in all rows, in the order of time. `trailing`: also an
        observation after the last reply."""
        messages = []
        for turn in self.turns:
            messages.append(turn.message)
            if turn.observation and (trailing or turn is not self.turns[-1]):
                messages += turn.observation.news
        return messages

    def transcript(self) -> Transcript:
        assert self.end is not None
        rows = self.rows if len(self.rows) > 1 else []
        return Transcript(
            prompt=self.start.messages if self.start else [],
            messages=self.messages(trailing=True),
            outcome=self.end.outcome,
            error=self.end.error,
            turns=len(self.turns),
            calls=sum(len(turn.message.get("tool_calls", ())) for turn in self.turns),
            call_errors=sum(bool(m.get("error")) for o in self.observations for m in o.news),
            recoveries=self._recoveries,
            restarts=self.restarts,
            tool_s=self._tool_s,
            recovery_s=self._recovery_s,
            rows=[{"prompt": row.prompt, "messages": row.messages()} for row in rows],
        )
