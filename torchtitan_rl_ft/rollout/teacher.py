"""Gets a teacher's log-probs for the sampled tokens of a prompt group
(docs/reference/distillation.md)."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping

import numpy as np
import xxhash

from torchtitan_rl_ft.base.concurrency.fairness import turn
from torchtitan_rl_ft.config.derived.frozen_models import frozen_folder
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.journal.drop_kinds import GENERATION
from torchtitan_rl_ft.journal.records import episode_of
from torchtitan_rl_ft.journal.samples import NOT_SAMPLED, GenerateRequest
from torchtitan_rl_ft.models.served_model import vocabulary_size
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.episode import GroupDropped
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed

SEQUENCES_PER_ENGINE = 32
"""Sequences in flight. They fill an engine's prefill batches, and bound the requests' memory."""

LOWEST_LOGPROB = -50.0
"""Bounds the advantage of a token that the teacher rules out, or has no embedding for."""


class Teacher:
    """Many tasks may use one instance at the same time."""

    def __init__(self, context: RolloutContext, group: EngineGroup) -> None:
        """Raises ModelConfigError."""
        self._context, self._group = context, group.name
        self._vocabulary = vocabulary_size(frozen_folder(context.run, group))
        self._room = asyncio.Semaphore(SEQUENCES_PER_ENGINE * group.engines)

    async def logprobs(self, name: str, arrays: Mapping[str, np.ndarray]) -> np.ndarray:
        """One value for each token of a group's GROUP_ARRAYS; 0 if it was not sampled, or if its
        episode is unscored. Waits while the teacher is away. Raises GroupDropped."""
        tokens, offsets = arrays["tokens"], arrays["sample_offsets"]
        sampled = arrays["versions"] != NOT_SAMPLED
        equal_sequences: dict[tuple[int, int, bytes], list[int]] = defaultdict(list)
        for sequence in np.flatnonzero(np.isfinite(arrays["rewards"])[episode_of(arrays)]):
            start = offsets[sequence]
            await turn(int(offsets[sequence + 1] - start))
            own = np.flatnonzero(sampled[start : offsets[sequence + 1]])
            if len(own):
                first, end = int(own[0]), int(own[-1]) + 1
                digest = xxhash.xxh3_128_digest(tokens[start : start + end].tobytes())
                equal_sequences[first, end, digest].append(start)
        found = np.zeros(len(tokens), np.float32)

        async def fill(first: int, end: int, starts: list[int]) -> None:
            async with self._room:
                sequence = tokens[starts[0] :][:end]
                scores = await self._score(f"{name}.teacher.{starts[0]}", sequence, first)
            for start in starts:
                span = slice(start + first, start + end)
                found[span] = np.where(sampled[span], scores, 0)

        tasks = [
            asyncio.create_task(fill(a, b, sequences))
            for (a, b, _), sequences in equal_sequences.items()
        ]
        try:
            await asyncio.gather(*tasks)
        except GenerationFailed as e:
            raise GroupDropped(
                f"{GENERATION} failed: the teacher cannot score a sequence: {e}"
            ) from e
        finally:
            for task in tasks:
                task.cancel()
        return found

    async def _score(self, request_id: str, sequence: np.ndarray, first: int) -> np.ndarray:
        """The log-probs of `sequence[first:]`. Raises GenerationFailed."""
        await turn(len(sequence))
        # The policy can sample the padding of a larger embedding.
        known = sequence < self._vocabulary
        request = GenerateRequest(
            request_id,
            np.where(known, sequence, 0).tolist(),
            n=1,
            sampling={"max_new_tokens": 1},
            timeout_s=self._context.config.rollout.request_timeout_s,
            group=self._group,
            score_from=first,
        )
        (sample,) = await self._context.frozen.generate(request)
        self._context.ledger.note_progress()
        scores = np.asarray(sample.input_logprobs or [], np.float32)
        if len(scores) != len(sequence) - first or not np.isfinite(scores).all():
            raise GenerationFailed("serving did not return a finite log-prob for each token")
        return np.where(known[first:], scores.clip(min=LOWEST_LOGPROB), LOWEST_LOGPROB)
