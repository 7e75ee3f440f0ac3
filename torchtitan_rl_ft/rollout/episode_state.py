"""The journaled records of an episode, and the state that follows from them. No effects.

    Start  Reply Observation  Reply Observation  ...  End

A Recovery can stand anywhere in between, and a FrozenReply anywhere before the End. Another Start
begins the episode again.

An agent's observation names the conversation that it and the next reply belong to, and can open a
new one. A conversation has one sequence of tokens, and gets another whenever the context of a
request does not begin with that sequence.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from msgspec import Struct

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.journal.samples import NOT_SAMPLED, Column, Ids, Sample
from torchtitan_rl_ft.rollout.episode import TokenSequence
from torchtitan_rl_ft.rollout.episode_end import End
from torchtitan_rl_ft.rollout.frozen_chats import Completion
from torchtitan_rl_ft.rollout.serving_client import sequence_label
from torchtitan_rl_ft.rollout.transcript import Outcome, Transcript
from torchtitan_rl_ft.task.chat.contexts import Contexts
from torchtitan_rl_ft.task.chat.dialogue import ChatFormat, Dialogue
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

    refused: list[str] = []
    """The keys of an agent's requests before this one, which were too long."""


class Reply(Struct, tag=True):
    """Durable before the environment sees it."""

    sample: Sample


class Observation(Struct, tag=True, omit_defaults=True):
    messages: list[Message]
    ids: Ids
    """All tokens between the sequence's last reply and its next one, or the prompt of a new
    sequence without the `shared` tokens."""

    reward: float | None
    done: bool
    took_s: float
    ask: Ask | None = None
    """None: the conversation of the last reply goes on."""

    digest: str = ""
    """See `Step.digest`."""

    extras: dict[str, float] = {}
    """The figures that came with `reward`."""

    shared: int | None = None
    """If the conversation goes on in a new sequence: how many tokens of its last sequence begin
    that one."""

    refused: list[str] = []
    """The keys of the requests that the agent sent since the reply, and that were too long."""

    def __post_init__(self) -> None:
        self.ids = Column("i", self.ids)

    @property
    def opens(self) -> bool:
        return bool(self.ask and self.ask.opens)

    @property
    def cut_messages(self) -> int:
        return sum(message.get("cut") is True for message in self.news)

    @property
    def news(self) -> list[Message]:
        """The messages, without the history that a new sequence's prompt repeats."""
        replies = [n for n, m in enumerate(self.messages, 1) if m["role"] == "assistant"]
        return self.messages[replies[-1] :] if self.opens and replies else self.messages


class EpisodeRecovery(Struct, tag=True):
    took_s: float


class FrozenReply(Struct, tag=True):
    """A frozen group's answer to the agent's request with this `Chat.key`."""

    key: str
    completion: Completion


Record = EpisodeStart | Reply | Observation | EpisodeRecovery | FrozenReply | End


@dataclass
class Turn:
    reply: Sample
    message: Message
    ask: Ask
    """What the reply answers."""

    sequence: int
    """Its place in `EpisodeState.sequences`."""

    request: list[Message]
    """The messages of its request, as the model saw them, if the chat template rendered those."""

    prompt_tokens: int
    """The length of its sequence before the reply."""

    after: Sequence[int] | None
    """The tokens of the observation before the reply. None for the first reply of a sequence."""

    observation: Observation | None = None
    """The result of the reply's step. It may belong to another sequence."""

    sent: Message | None = None
    """`message` as the environment gets it, once that was needed."""

    @property
    def total_tokens(self) -> int:
        """The length of its sequence after the reply."""
        return self.prompt_tokens + len(self.reply.output_ids)

    @property
    def is_truncated(self) -> bool:
        """Whether a limit of the job has cut the reply. The agent's own does not count."""
        is_full = 0 < self.ask.max_tokens <= len(self.reply.output_ids)
        return self.reply.finish_reason == "length" and not is_full


@dataclass
class Conversation:
    opening: Ask
    """Has its tools and its arguments for the chat template."""

    limit: int
    """The most tokens in a context and its reply."""

    sequence: int
    """The place of its newest sequence in `EpisodeState.sequences`."""

    request: list[Message]
    """See `Turn.request`."""


@dataclass
class SequenceState:
    prompt: list[Message]
    """If the sequence continues a conversation: from the first message that its request has
    changed."""

    continues: int | None
    """The place of the conversation's last sequence, if it had one."""

    prompt_ids: Ids
    dialogue: Dialogue
    label: int
    """See `sequence_label`."""

    ids: Ids
    """The tokens of the prompt and of `parts`."""

    parts: list[Turn | Observation] = field(default_factory=list)

    @property
    def recorded_tokens(self) -> int:
        """Its tokens up to the end of the last reply, or else the first, which has no record."""
        turns = (part for part in reversed(self.parts) if isinstance(part, Turn))
        return next((turn.total_tokens for turn in turns), 1)

    def tokens(self) -> Sample:
        """All tokens after the prompt, up to the end of the last reply."""
        sequence = Sample()
        for part in self.parts:
            if isinstance(part, Turn):
                at, reply = len(sequence.output_ids), part.reply
                sequence.sources += [(at + start, at + end, by) for start, end, by in reply.sources]
                sequence.records.add_reply(reply.records, at, len(part.after or ()))
                sequence.output_ids += reply.output_ids
                sequence.logprobs += reply.logprobs
                sequence.versions += reply.versions
            elif part is not self.parts[-1]:
                sequence.output_ids += part.ids
                sequence.logprobs += Column("f", [0.0]) * len(part.ids)
                sequence.versions += Column("i", [NOT_SAMPLED]) * len(part.ids)
        replies = [part.reply for part in self.parts if isinstance(part, Turn)]
        sequence.min_version = min((reply.min_version for reply in replies), default=0)
        sequence.max_version = max((reply.max_version for reply in replies), default=0)
        return sequence

    def transcript(self) -> dict[str, Any]:
        """See `Transcript.rows`."""
        parts = ([p.message] if isinstance(p, Turn) else p.messages for p in self.parts)
        found = {"prompt": self.prompt, "messages": [m for part in parts for m in part]}
        return found if self.continues is None else found | {"continues": self.continues}


class EpisodeState:
    def __init__(self, config: Sections, chat: ChatFormat, prompt: Prompt, held_out: bool) -> None:
        self._config, self._chat, self._prompt = config, chat, prompt
        self.contexts = Contexts(chat, prompt)
        self.serves = config.environment.serves_requests
        self.max_turns = config.environment.max_turns
        self.max_tokens = config.rollout.response_limit(held_out)
        self.max_sequence_tokens = config.rollout.max_prompt_tokens + self.max_tokens
        self.start: EpisodeStart | None = None
        self.sequences: list[SequenceState] = []
        self.conversations: list[Conversation] = []
        self.ask = Ask()
        """What the next reply is for."""
        self.turns: list[Turn] = []
        self.frozen_replies: dict[str, Completion] = {}
        self.snapshot: str | None = None
        self.end: End | None = None
        self.restarts = self._recoveries = 0
        self._tool_s = self._recovery_s = 0.0

    def apply(self, record: Record, snapshot: str | None = None) -> None:
        match record:
            case EpisodeStart():
                self.restarts += bool(self.turns)
                self.start, self.sequences, self.ask = record, [], record.ask or Ask()
                self.conversations, ids = [], Column("i", record.prompt_ids)
                opening = replace(self.ask, tools=record.tools)
                self._begin(opening, record.messages, ids, len(ids) + self.max_tokens)
                self.turns, self.snapshot = [], None
                self._recovery_s += self._tool_s
                self._tool_s = record.took_s
            case Reply(sample):
                sequence, cut = self.sequence, sample.finish_reason == "length"
                after = next(
                    (p.ids for p in sequence.parts[-1:] if isinstance(p, Observation)), None
                )
                message = sequence.dialogue.parse(
                    sample.output_ids,
                    truncated=cut,
                    after=after,
                    stop=self.ask.stop,
                    tool_choice=self.ask.tool_choice,
                )
                conversation = self.conversations[self.ask.row]
                place = conversation.sequence, conversation.request, len(sequence.ids)
                self.turns.append(Turn(sample, message, self.ask, *place, after))
                sequence.parts.append(self.turns[-1])
                sequence.ids += sample.output_ids
            case Observation():
                self.ask = record.ask or Ask(self.ask.row)
                if record.opens:
                    # A later prompt holds history, so it may exceed rollout.max_prompt_tokens, at
                    # the cost of the response.
                    limit = min(len(record.ids) + self.max_tokens, self.max_sequence_tokens)
                    self._begin(self.ask, record.messages, record.ids, limit)
                else:
                    self._continue(self.conversations[self.ask.row], record)
                self.turns[-1].observation, self.snapshot = record, snapshot
                self._tool_s += record.took_s
            case FrozenReply(key, completion):
                self.frozen_replies[key] = completion
            case EpisodeRecovery():
                self._recoveries += 1
                self._recovery_s += record.took_s
            case End("failed" | "abandoned"):
                self.end = record
                self._recovery_s += record.took_s
            case End():
                self.end = record
                self._tool_s += record.took_s

    def _begin(self, opening: Ask, messages: list[Message], ids: Ids, limit: int) -> None:
        self.conversations.append(Conversation(opening, limit, len(self.sequences), messages))
        self._open_sequence(self.conversations[-1], ids, messages, None)

    def _continue(self, conversation: Conversation, record: Observation) -> None:
        ask, sequence = self.ask, self.sequence
        if ask.echo:
            conversation.request = [*conversation.request[: ask.kept], *ask.echo, *record.messages]
        if record.shared is None:
            sequence.parts.append(record)
            sequence.ids += record.ids
        else:
            ids = Column("i", sequence.ids[: record.shared] + record.ids)
            self._open_sequence(
                conversation, ids, [*ask.echo, *record.messages], conversation.sequence
            )

    def _open_sequence(
        self, conversation: Conversation, ids: Ids, prompt: list[Message], continues: int | None
    ) -> None:
        label = sequence_label([*(sequence.prompt_ids for sequence in self.sequences), ids])
        messages, opening = conversation.request, conversation.opening
        dialogue = self.contexts.dialogue(messages, opening.tools, opening.arguments, ids)
        conversation.sequence = len(self.sequences)
        self.sequences.append(
            SequenceState(prompt, continues, ids, dialogue, label, Column("i", ids))
        )

    @functools.cached_property
    def is_opaque(self) -> bool:
        """See `ChatFormat.is_opaque`."""
        return self._chat.is_opaque(self._prompt)

    @property
    def sequence(self) -> SequenceState:
        """The sequence of the next reply."""
        return self.sequences[self.conversations[self.ask.row].sequence]

    @property
    def observations(self) -> list[Observation]:
        return [turn.observation for turn in self.turns if turn.observation is not None]

    @property
    def room(self) -> int:
        """How many tokens the next reply may have."""
        section = self._config.environment
        limits = [self.max_tokens, self.conversations[self.ask.row].limit - len(self.sequence.ids)]
        limits += filter(None, [section.max_reply_tokens, self.ask.max_tokens])
        if section.max_episode_tokens:
            sampled = sum(len(turn.reply.output_ids) for turn in self.turns)
            limits.append(section.max_episode_tokens - sampled)
        return min(limits)

    @property
    def outcome(self) -> Outcome | None:
        """Why neither a step nor a reply follows, or None."""
        if not self.turns:
            return None
        last = self.turns[-1]
        if last.observation is None:  # only an agent gets a truncated reply
            return "length" if last.is_truncated and not self.serves else None
        if last.observation.done:
            return "length" if last.is_truncated or last.observation.refused else "done"
        if len(self.turns) >= self.max_turns:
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

    def trained_sequences(self) -> list[TokenSequence]:
        """The sequences that have a reply, or else one without tokens after its prompt."""
        sequences = [
            TokenSequence(sequence.prompt_ids, sequence.tokens())
            for sequence in self.sequences
            if sequence.parts
        ]
        sequences = sequences or [
            TokenSequence(self.start.prompt_ids if self.start else [], Sample())
        ]
        for sequence in sequences:
            sequence.sample.finish_reason = "length" if self.outcome == "length" else "stop"
        return sequences

    def sent(self, turn: Turn) -> Message:
        """A reply as the environment gets it."""
        if turn.sent is None:
            turn.sent = turn.message
            if "reasoning_content" in turn.message and not self.serves:
                turn.sent = turn.message | {"text": self.text(turn, opening_tag=True)}
        return turn.sent

    def expected(self, number: int) -> list[str]:
        """The keys of the agent's requests that the journal has after reply `number`, or after
        `reset` if that is 0. All but the last were too long. END stands for the agent's end."""
        journaled = self.turns[number - 1].observation if number else self.start
        if journaled is None:
            return []
        if isinstance(journaled, Observation) and journaled.done:
            return [*journaled.refused, END]
        return [*journaled.refused, journaled.ask.key] if journaled.ask else []

    def cue(self, number: int, sample: int) -> Cue:
        """For the step after reply `number`. `sample` is the episode's number in its group."""
        turn, expected = self.turns[number - 1], next(iter(self.expected(number)), "")
        place = f"{sample}.{self.sequences[turn.sequence].label}.{turn.prompt_tokens}"
        tokens, reason = len(turn.reply.output_ids), str(turn.reply.finish_reason)
        dialogue = self.sequences[turn.sequence].dialogue
        stop = dialogue.stop_string(turn.reply.output_ids, turn.after, turn.ask.stop)
        return Cue(turn.prompt_tokens, tokens, reason, expected, place, stop_string=stop)

    def text(self, turn: Turn, *, opening_tag: bool) -> str:
        """See `Dialogue.text`."""
        dialogue, ids = self.sequences[turn.sequence].dialogue, turn.reply.output_ids
        return dialogue.text(ids, after=turn.after, stop=turn.ask.stop, opening_tag=opening_tag)

    def last_text(self, prompt: str) -> str:
        """The last reply as rewards get it, together with `prompt`. Empty if there is none."""
        if not self.turns:
            return ""
        turn = self.turns[-1]
        text = self.text(turn, opening_tag=False)
        return self.sequences[turn.sequence].dialogue.tag_before(text, prompt, turn.after) + text

    def open_thought(self) -> str:
        """The start tag of the thought in which the last reply begins, if any."""
        if not self.turns:
            return ""
        turn = self.turns[-1]
        return self.sequences[turn.sequence].dialogue.thinking_at(turn.after).opened

    def messages(self, *, trailing: bool) -> list[Message]:
        """What followed the first prompt, in all sequences, in the order of time. `trailing`: also
        an observation after the last reply."""
        messages = []
        for turn in self.turns:
            messages.append(turn.message)
            if turn.observation and (trailing or turn is not self.turns[-1]):
                messages += turn.observation.news
        return messages

    def transcript(self) -> Transcript:
        assert self.end is not None
        sequences = self.sequences if len(self.sequences) > 1 else []
        observations = self.observations
        errors = sum(bool(m.get("error")) for o in observations for m in o.news)
        return Transcript(
            prompt=self.start.messages if self.start else [],
            messages=self.messages(trailing=True),
            outcome=self.end.outcome,
            error=self.end.error,
            turns=len(self.turns),
            calls=sum(len(turn.message.get("tool_calls", ())) for turn in self.turns),
            call_errors=errors + sum(o.ask.unseen_errors for o in observations if o.ask),
            recoveries=self._recoveries,
            restarts=self.restarts,
            tool_s=self._tool_s,
            recovery_s=self._recovery_s,
            rows=[sequence.transcript() for sequence in sequences],
            cut_messages=sum(o.cut_messages for o in observations),
            refused_requests=sum(len(r.refused) for r in (self.start, *observations) if r),
        )
