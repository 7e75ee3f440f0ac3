"""The journaled records of an episode, and the state that follows from them. No effects.

    Start  Reply Observation  Reply Observation  ...  End

A Recovery can stand anywhere in between. Another Start begins the episode again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from msgspec import Struct

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.data.dialogue import Dialogue
from torchtitan_rl_ft.environments.protocol import Message, Tool
from torchtitan_rl_ft.rewards.scores import Score
from torchtitan_rl_ft.rollout.transcript import Outcome, Transcript
from torchtitan_rl_ft.samples import NOT_SAMPLED, Column, Ids, Sample


class EpisodeStart(Struct, tag=True):
    """The result of `reset`."""

    id: str
    messages: list[Message]
    tools: list[Tool]
    prompt_ids: list[int]
    took_s: float


class Reply(Struct, tag=True):
    """Durable before the environment sees it."""

    sample: Sample


class Observation(Struct, tag=True):
    messages: list[Message]
    ids: Ids
    """All tokens between the reply and the next one."""

    reward: float | None
    done: bool
    took_s: float

    def __post_init__(self) -> None:
        self.ids = Column("i", self.ids)

    def same_as(self, other: Observation) -> bool:
        return (self.ids, self.reward, self.done) == (other.ids, other.reward, other.done)


class EpisodeRecovery(Struct, tag=True):
    took_s: float


class End(Struct, tag=True):
    outcome: Outcome
    error: str = ""
    took_s: float = 0.0
    reward: float | None = None
    scores: dict[str, Score] = {}
    """Of the rewards that ran beside the environment, by spec."""


Record = EpisodeStart | Reply | Observation | EpisodeRecovery | End


@dataclass
class Turn:
    reply: Sample
    message: Message
    observation: Observation | None = None
    sent: Message | None = None
    """`message` as the environment gets it, once that was needed."""


class EpisodeState:
    def __init__(
        self, config: Sections, open_dialogue: Callable[[EpisodeStart], Dialogue], held_out: bool
    ) -> None:
        self._config, self._open_dialogue = config, open_dialogue
        self.max_tokens = config.rollout.response_limit(held_out)
        self.start: EpisodeStart | None = None
        self.dialogue: Dialogue
        self.turns: list[Turn] = []
        self.snapshot: str | None = None
        self.end: End | None = None
        self.restarts = self._recoveries = 0
        self._tool_s = self._recovery_s = 0.0

    def apply(self, record: Record, snapshot: str | None = None) -> None:
        match record:
            case EpisodeStart():
                self.restarts += bool(self.turns)
                self.start, self.dialogue = record, self._open_dialogue(record)
                self.turns, self.snapshot = [], None
                self._recovery_s += self._tool_s
                self._tool_s = record.took_s
            case Reply(sample):
                cut = sample.finish_reason == "length"
                message = self.dialogue.parse(
                    sample.output_ids, truncated=cut, first=not self.turns
                )
                self.turns.append(Turn(sample, message))
            case Observation():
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

    @property
    def observations(self) -> list[Observation]:
        return [turn.observation for turn in self.turns if turn.observation is not None]

    @property
    def room(self) -> int:
        """What is left of `max_tokens`."""
        used = sum(len(turn.reply.output_ids) for turn in self.turns)
        used += sum(len(observation.ids) for observation in self.observations)
        return self.max_tokens - used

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
        """The sum of the environment's rewards. None if it ended the episode and gave none."""
        assert self.end is not None
        given = [r.reward for r in (*self.observations, self.end) if r.reward is not None]
        return sum(given) if given or self.end.outcome != "done" else None

    def tokens(self, *, trailing: bool) -> Sample:
        """All tokens after the prompt. `trailing`: also an observation after the last reply."""
        row = Sample()
        for turn in self.turns:
            at = len(row.output_ids)
            row.sources += [(at + start, at + end, by) for start, end, by in turn.reply.sources]
            row.output_ids += turn.reply.output_ids
            row.logprobs += turn.reply.logprobs
            row.versions += turn.reply.versions
            if turn.observation and (trailing or turn is not self.turns[-1]):
                ids = turn.observation.ids
                row.output_ids += ids
                row.logprobs += Column("f", [0.0]) * len(ids)
                row.versions += Column("i", [NOT_SAMPLED]) * len(ids)
        row.min_version = min((turn.reply.min_version for turn in self.turns), default=0)
        row.max_version = max((turn.reply.max_version for turn in self.turns), default=0)
        row.finish_reason = "length" if self.outcome == "length" else "stop"
        return row

    def messages(self, *, trailing: bool) -> list[Message]:
        """Like `tokens`."""
        messages = []
        for turn in self.turns:
            messages.append(turn.message)
            if turn.observation and (trailing or turn is not self.turns[-1]):
                messages += turn.observation.messages
        return messages

    def transcript(self) -> Transcript:
        assert self.end is not None
        return Transcript(
            prompt=self.start.messages if self.start else [],
            messages=self.messages(trailing=True),
            outcome=self.end.outcome,
            error=self.end.error,
            turns=len(self.turns),
            calls=sum(len(turn.message.get("tool_calls", ())) for turn in self.turns),
            call_errors=sum(bool(m.get("error")) for o in self.observations for m in o.messages),
            recoveries=self._recoveries,
            restarts=self.restarts,
            tool_s=self._tool_s,
            recovery_s=self._recovery_s,
        )
