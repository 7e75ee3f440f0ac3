"""Greedy evaluation on held-out prompts."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Sequence
from typing import Any

from torchtitan_rl_ft.rewards.scores import RewardLog, reward_metrics
from torchtitan_rl_ft.rollout.episode import GroupDropped
from torchtitan_rl_ft.rollout.evaluation.accuracy import accuracy_of
from torchtitan_rl_ft.rollout.group_rollout import GroupRollout
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.rollout.protocols import Prompt
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy


async def evaluate_greedily(
    rollout: GroupRollout,
    prompts: Sequence[Prompt],
    policy: ServedPolicy,
    concurrency: int,
    lowest: float,
) -> dict[str, Any]:
    """Sample one greedy response of `policy` per prompt, and return the content of `eval.json`.

    A prompt without a reward is `unjudged`. If its generation or a reward function failed, it is
    also `failed` and counts as wrong: it gets `lowest`, or the lowest reward of the other prompts
    if that is lower. A prompt that the reward declined to judge is left out.
    """
    slots = asyncio.Semaphore(concurrency)
    logs: dict[int, RewardLog] = {}

    async def answer(i: int, prompt: Prompt) -> dict[str, Any]:
        line = {"question": prompt.question, "prompt": prompt.text, "answer": prompt.answer}
        try:
            async with slots:
                name = f"eval-{policy.version}-{i}"
                with contextlib.closing(PartialGroup(1)) as partial:
                    group = await rollout.run(name, prompt, partial, eval_version=policy.version)
        except GroupDropped as e:
            return {**line, "failed": str(e)}
        logs[i] = group.reward_log
        reward = group.rewards[0] if math.isfinite(group.rewards[0]) else None
        failures = (sum(v) for key, v in group.reward_log.items() if key.endswith("/failed"))
        if reward is None and any(failures):
            line["failed"] = "a reward function failed"
        return {**line, "response": group.texts[0], "reward": reward, "version": policy.version}

    answers = await asyncio.gather(*(answer(i, p) for i, p in enumerate(prompts)))
    rewards = [a["reward"] for a in answers if a.get("reward") is not None]
    failed = {i for i, a in enumerate(answers) if "failed" in a}
    lowest = min([lowest, *rewards])
    counted = rewards + [lowest] * len(failed)
    return {
        "reward/mean": sum(counted) / len(counted) if rewards else None,
        "reward/floor": lowest,
        "accuracy": accuracy_of((logs[i] for i in logs.keys() - failed), len(failed)),
        "prompts": len(prompts),
        "failed": len(failed),
        "unjudged": len(answers) - len(rewards),
        "policy_version": policy.version,
        "step": policy.state.step,
        **reward_metrics(logs.values()),
        "answers": answers,
    }
