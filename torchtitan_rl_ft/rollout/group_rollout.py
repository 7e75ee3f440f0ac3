"""Rolls out one prompt group: generates its samples, scores them and applies the filters."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from msgspec.structs import replace

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.host.turns import turn
from torchtitan_rl_ft.journal.drop_kinds import FILTER, GENERATION, REWARD
from torchtitan_rl_ft.plugins.guard import Quarantined
from torchtitan_rl_ft.plugins.protocols import describe_prompt
from torchtitan_rl_ft.rewards.functions import RewardFailed
from torchtitan_rl_ft.rewards.overlong import overlong_penalty
from torchtitan_rl_ft.rewards.scores import RewardLog, reward_log
from torchtitan_rl_ft.rollout.advantages import has_signal
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.judging import Judge
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.rollout.protocols import Prompt, Response
from torchtitan_rl_ft.rollout.sample_times import GroupTimes
from torchtitan_rl_ft.rollout.serving_client import (
    UNAVAILABLE_RETRY_S,
    GenerationFailed,
    ServingUnavailable,
    pause,
    sample_seed,
)
from torchtitan_rl_ft.rollout.starvation import FLAT_GROUP
from torchtitan_rl_ft.samples import GenerateRequest, Sample, SampleChunk

GREEDY = {"temperature": 0.0, "top_p": 1.0, "top_k": 1}

MAX_NAMED_PROMPTS = 10


class GroupDropped(Exception):
    """The group is not retried. The message is the reason that the journal stores."""


@dataclass
class ScoredGroup:
    prompt_ids: list[int]
    samples: list[Sample]
    texts: list[str]
    rewards: list[float]
    reward_log: RewardLog
    trace: dict[str, Any] | None = None  # see sample_times.py


class GroupRollout:
    """Many tasks may use one instance at the same time."""

    def __init__(self, context: RolloutContext, judge: Judge) -> None:
        self._context, self._judge = context, judge
        self._named: set[str] = set()
        self._decoding = asyncio.Lock()
        rollout = context.config.rollout
        self._sampling = {
            "temperature": rollout.temperature,
            "top_p": rollout.top_p,
            "top_k": rollout.top_k,
            "max_new_tokens": rollout.max_response_tokens,
            "stop_token_ids": list(context.codec.end_ids),
        }

    def encode(self, prompt: Prompt) -> list[int]:
        return self._context.codec.encode(prompt.text)

    async def run(
        self,
        name: str,
        prompt: Prompt,
        partial: PartialGroup,
        why_too_old: Callable[[int], str | None] = lambda version: None,
        *,
        eval_version: int | None = None,
    ) -> ScoredGroup:
        """Generate and score the group, in at most `rl.max_prompt_failures` attempts. An attempt
        that finds serving unavailable does not count.

        Each attempt resumes from `partial`, unless `why_too_old` objects to its oldest version.
        With `eval_version`, the group is one greedy sample from exactly that version, without
        filters or a length penalty. Raises GroupDropped, RewardBroken.
        """
        context, held_out = self._context, eval_version is not None
        template = self._request(prompt, greedy=held_out)
        failures = outages = 0
        started_s = time.monotonic()

        def on_chunks(chunks: Sequence[SampleChunk]) -> None:
            if chunks:
                partial.add(chunks)
            if not chunks or any(chunk.output_ids for chunk in chunks):
                context.ledger.note_progress()
                context.starvation.advanced()

        while True:
            oldest = partial.oldest_version
            if oldest is not None and (cause := why_too_old(oldest)) is not None:
                context.events.emit(
                    Kind.PARTIAL, phase="discard", cause=cause, subject=name, tokens=partial.clear()
                )
            partial.grew = False
            request = replace(template, request_id=f"{name}.{failures}", held=partial.held())
            asked_s = time.monotonic()
            try:
                samples = await context.serving.generate(request, on_chunks)
                partial.complete(samples)
                context.ledger.note_progress()
                context.starvation.available()
                _require_version(samples, eval_version)
                generated_s = time.monotonic()
                group = await self._score(prompt, request.input_ids, samples, held_out)
            except ServingUnavailable as e:
                context.starvation.unavailable(str(e))
                await pause(outages, longest_s=UNAVAILABLE_RETRY_S)
                outages += 1
            except Quarantined as e:
                raise GroupDropped(f"{REWARD} failed: {e}") from e
            except (GenerationFailed, RewardFailed) as e:
                failures += 1
                if not held_out:
                    context.metrics.failures += 1
                context.starvation.available()
                context.starvation.failed(str(e))
                if not partial.grew:  # the partial samples may be the cause
                    partial.clear()
                if failures >= context.config.rl.max_prompt_failures:
                    raise GroupDropped(self._failure_reason(e, failures, prompt)) from e
                await pause(failures - 1)
            else:
                if request.trace:
                    at_s = started_s, asked_s, generated_s, time.monotonic()
                    times = GroupTimes(*at_s, failures + outages, [s.legs for s in samples])
                    group.trace = times.to_json(group.rewards)
                return group

    def _failure_reason(self, error: Exception, failures: int, prompt: Prompt) -> str:
        """Also warns about the first prompts that cannot be generated."""
        name = describe_prompt(prompt)
        failed = f"failed {failures} times, the last one: {error}, on {name}"
        if not isinstance(error, GenerationFailed):
            return f"{REWARD} {failed}"
        if name not in self._named and len(self._named) < MAX_NAMED_PROMPTS:
            self._named.add(name)
            self._context.events.emit(Kind.WARN, cause=f"dropped {name}: {error}")
        return f"{GENERATION} {failed}"

    def _request(self, prompt: Prompt, *, greedy: bool) -> GenerateRequest:
        config = self._context.config
        n = 1 if greedy else config.rl.samples_per_prompt
        return GenerateRequest(
            request_id="",
            input_ids=self.encode(prompt),
            n=n,
            sampling=self._sampling | GREEDY if greedy else self._sampling,
            seeds=[sample_seed(config.rl.seed, prompt.epoch, prompt.index, i) for i in range(n)],
            timeout_s=config.rollout.request_timeout_s,
            partial_interval_tokens=0 if greedy else config.recovery.partial_interval_tokens,
            trace=config.observability.trace_samples and not greedy,
            packed=True,
        )

    async def _score(
        self, prompt: Prompt, prompt_ids: list[int], samples: list[Sample], held_out: bool
    ) -> ScoredGroup:
        texts = []
        async with self._decoding:  # or all groups would get their last turn together
            for sample in samples:
                await turn(len(sample.output_ids))
                texts.append(self._context.codec.response_text(sample.output_ids))
        responses = [
            Response(text, sample.output_ids, str(sample.finish_reason))
            for text, sample in zip(texts, samples, strict=True)
        ]
        judged = await self._judge.rewards.judge(prompt, responses, held_out=held_out)
        group = ScoredGroup(prompt_ids, samples, texts, judged.rewards, reward_log(judged.scores))
        if held_out:
            return group
        if (reason := await self._judge.filter(prompt, group.rewards)) is not None:
            raise GroupDropped(f"{FILTER}: {reason}")
        # The penalty comes last: DAPO filters by accuracy, which lengths must not blur.
        rl = self._context.config.rl
        if rl.dynamic_sampling:
            self._require_signal(group)
        if rl.overlong_buffer_tokens:
            self._penalize_overlong(group)
        return group

    def _require_signal(self, group: ScoredGroup) -> None:
        """DAPO's dynamic sampling (arXiv 2503.14476, eq. 11). Raises GroupDropped."""
        starvation = self._context.starvation
        rewards = np.array(group.rewards, np.float32)  # as the journal stores them
        rewards = rewards[np.isfinite(rewards)]
        if len(rewards) < 2:
            raise GroupDropped(f"{FILTER}: fewer than two responses have a reward")
        if not has_signal(rewards):
            starvation.flat(float(rewards[0]))
            raise GroupDropped(FLAT_GROUP)
        # Dropped groups reach no batch, so the next one that is kept logs their rewards.
        group.reward_log["reward/unfiltered"] = [*starvation.not_flat(), float(rewards.mean())]

    def _penalize_overlong(self, group: ScoredGroup) -> None:
        rl, limit = self._context.config.rl, self._context.config.rollout.max_response_tokens
        penalties = [
            rl.overlong_penalty
            * overlong_penalty(len(s.output_ids), limit, rl.overlong_buffer_tokens)
            for s in group.samples
        ]
        group.rewards = [r + p for r, p in zip(group.rewards, penalties, strict=True)]
        group.reward_log["overlong/penalty"] = penalties
        group.reward_log["overlong/fraction"] = [float(p < 0) for p in penalties]


def _require_version(samples: Sequence[Sample], version: int | None) -> None:
    found = {v for sample in samples for v in (sample.min_version, sample.max_version)}
    if version is not None and found != {version}:
        raise GenerationFailed(f"answered by policy versions {sorted(found)}, not by {version}")
