"""Greedy evaluation on held-out prompts."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.rewards.scores import RewardLog, reward_metrics
from torchtitan_rl_ft.rollout.generation import ServedPolicy
from torchtitan_rl_ft.rollout.group_rollout import Dropped, GroupRollout
from torchtitan_rl_ft.rollout.protocols import Prompt


@dataclass(frozen=True)
class Evaluation:
    """What `eval.json` holds."""

    reward: float | None  # mean over judged prompts; None: none could be judged
    prompts: int
    failed: int
    version: int
    step: int
    answers: list[dict[str, Any]]
    by_function: dict[str, float] = field(default_factory=dict)

    @property
    def unjudged(self) -> int:
        """Prompts that are not in the mean, including those that failed."""
        return sum(answer.get("reward") is None for answer in self.answers)

    def to_json(self) -> dict[str, Any]:
        return {
            "reward/mean": self.reward,
            "prompts": self.prompts,
            "failed": self.failed,
            "unjudged": self.unjudged,
            "policy_version": self.version,
            "step": self.step,
            **self.by_function,
            "answers": self.answers,
        }


async def evaluate(
    rollout: GroupRollout, prompts: Sequence[Prompt], policy: ServedPolicy, concurrency: int
) -> Evaluation:
    """One greedy answer of `policy` per prompt. A prompt whose generation or reward failed is
    counted and left out of the mean."""
    slots = asyncio.Semaphore(concurrency)
    logs: list[RewardLog] = []

    async def answer(i: int, prompt: Prompt) -> dict[str, Any]:
        async with slots:
            result = await rollout.run(
                f"eval-{policy.version}-{i}", prompt, greedy=True, version=policy.version
            )
        line: dict[str, Any] = {
            "question": prompt.question,
            "prompt": prompt.text,
            "answer": prompt.answer,
        }
        if isinstance(result, Dropped):
            return {**line, "failed": result.reason}
        logs.append(result.reward_log)
        reward = result.rewards[0]
        return {
            **line,
            "response": result.texts[0],
            "reward": reward if math.isfinite(reward) else None,
            "version": result.min_version,
        }

    answers = await asyncio.gather(*(answer(i, p) for i, p in enumerate(prompts)))
    rewards = [a["reward"] for a in answers if a.get("reward") is not None]
    return Evaluation(
        reward=sum(rewards) / len(rewards) if rewards else None,
        prompts=len(prompts),
        failed=sum("failed" in a for a in answers),
        version=policy.version,
        step=policy.step,
        answers=list(answers),
        by_function=reward_metrics(logs),
    )
