"""Greedy evaluation on held-out prompts."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from typing import Any

from torchtitan_rl_ft.rewards.scores import RewardLog, reward_metrics
from torchtitan_rl_ft.rollout.evaluation.accuracy import accuracy_of
from torchtitan_rl_ft.rollout.group_rollout import GroupDropped, GroupRollout
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.rollout.protocols import Prompt
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy


async def evaluate_greedily(
    rollout: GroupRollout, prompts: Sequence[Prompt], policy: ServedPolicy, concurrency: int
) -> dict[str, Any]:
    """Sample one greedy response of `policy` per prompt, and return the content of `eval.json`.

    A prompt without a reward is `unjudged` and left out of the mean. If its generation or its
    reward function failed, it also counts as `failed`.
    """
    slots = asyncio.Semaphore(concurrency)
    logs: list[RewardLog] = []

    async def answer(i: int, prompt: Prompt) -> dict[str, Any]:
        line = {"question": prompt.question, "prompt": prompt.text, "answer": prompt.answer}
        try:
            async with slots:
                name = f"eval-{policy.version}-{i}"
                group = await rollout.run(
                    name, prompt, PartialGroup(1), eval_version=policy.version
                )
        except GroupDropped as e:
            return {**line, "failed": str(e)}
        logs.append(group.reward_log)
        reward = group.rewards[0] if math.isfinite(group.rewards[0]) else None
        return {**line, "response": group.texts[0], "reward": reward, "version": policy.version}

    answers = await asyncio.gather(*(answer(i, p) for i, p in enumerate(prompts)))
    rewards = [a["reward"] for a in answers if a.get("reward") is not None]
    return {
        "reward/mean": sum(rewards) / len(rewards) if rewards else None,
        "accuracy": accuracy_of(logs),
        "prompts": len(prompts),
        "failed": sum("failed" in a for a in answers),
        "unjudged": len(answers) - len(rewards),
        "policy_version": policy.version,
        "step": policy.state.step,
        **reward_metrics(logs),
        "answers": answers,
    }
