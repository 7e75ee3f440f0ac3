"""One sample while it is played. group_rollout.py supplies its replies:

while await episode.wants_reply():
    episode.add_reply(generate(episode.input_ids(), episode.max_reply_tokens))
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.rollout.sample_times import EpisodeTimes
from torchtitan_rl_ft.rollout.transcript import Transcript
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import Response
from torchtitan_rl_ft.task.rewards.scores import Score


class GroupDropped(Exception):
    """The group is not retried. The message is the reason that the journal stores."""


class TokenSequence(NamedTuple):
    """One sequence of tokens to train on."""

    prompt_ids: Sequence[int]
    sample: Sample
    """All tokens after the prompt."""


class Episode:
    """The shortest episode: without an environment, it ends after the first reply."""

    def __init__(self, index: int, prompt_ids: list[int], max_tokens: int, codec: Codec) -> None:
        self.index, self.prompt_ids, self._codec = index, prompt_ids, codec
        self.max_reply_tokens = max_tokens
        self.replies = 0
        self.sequence_label = 0
        """Tells the sequence of the next reply from the episode's others. 0 for the first."""
        self.recorded_tokens = 1
        """The leading tokens of the next reply's input that need no more records."""
        self.stop: list[str] = []
        """The stop strings of the next reply, besides rollout.stop."""
        self.request_suffix = ""
        """Tells the next request from the group's others."""
        self.acting: asyncio.Task[None] | None = None
        """The environment's work between two replies."""
        self.times = EpisodeTimes()
        self.over = False
        """The attributes below are valid once this is set."""
        self.sample = Sample()
        """All tokens after the prompt, in the first sequence."""
        self.later_sequences: list[TokenSequence] = []
        self.transcript: Transcript | None = None
        self.scores: dict[str, Score] = {}
        """The rewards that the environment's worker computed, by spec."""
        self.fixed_reward: float | None = None
        """Replaces all rewards. NaN leaves the episode unscored."""
        self.penalty: float | str | None = None
        """Its error reward, a number or "lowest", which also replaces `fixed_reward`."""
        self.failure = ""
        """The error that has left it unscored, or has brought it the error reward."""
        self.collected: float | None = None
        """The sum of the environment's rewards, if it gave any."""
        self.cut_short = False
        """It reached a limit with neither a final reward nor a gain from its steps."""
        self.reward: float | None = None
        """Once its group is scored, without the overlong penalty."""

    @property
    def blamed(self) -> bool:
        return self.penalty is not None

    @property
    def is_retrying(self) -> bool:
        """Whether it has not yet got past a failed call."""
        return False

    @property
    def sequences(self) -> list[TokenSequence]:
        """The sequences of a finished episode. Each sampled token is in exactly one."""
        return [TokenSequence(self.prompt_ids, self.sample), *self.later_sequences]

    async def wants_reply(self) -> bool:
        """If the caller is cancelled, the environment goes on. Raises GroupDropped."""
        if self.acting is not None:
            await asyncio.shield(self.acting)
        return not self.over

    def input_ids(self) -> list[int]:
        return self.prompt_ids

    def add_reply(self, reply: Sample) -> None:
        self.sample, self.over = reply, True

    def response(self) -> Response:
        reason = str(self.sample.finish_reason)
        return self._codec.response(self.sample.output_ids, self.prompt_ids, reason)

    def close(self) -> None:
        """Free what an unfinished episode holds."""
