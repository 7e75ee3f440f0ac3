"""Greedy evaluation on held-out prompts."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from typing import Any

from msgspec.structs import asdict

from torchtitan_rl_ft.events import json_text
from torchtitan_rl_ft.journal.drop_kinds import TOO_LONG
from torchtitan_rl_ft.rewards.scores import RewardLog, reward_metrics
from torchtitan_rl_ft.rollout.episode import GroupDropped
from torchtitan_rl_ft.rollout.evaluation.accuracy import accuracy_of
from torchtitan_rl_ft.rollout.group_rollout import GroupRollout
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.rollout.protocols import Prompt
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy
from torchtitan_rl_ft.rollout.transcript import Transcript, sums_of


async def evaluate_greedily(
    rollout: GroupRollout,
    prompts: Sequence[Prompt],
    policy: ServedPolicy,
    concurrency: int,
    lowest: float,
) -> dict[str, Any]:
    """Sample one greedy response of `policy` per prompt, and return the content of `eval.json`.

    A prompt without a reward is `unjudged`. If its generation, episode or reward function failed,
    it is also `failed` and counts as wrong: it gets `lowest`, or the lowest reward of the other
    prompts if that is lower. A prompt that the reward declined to judge is left out.
    """
    slots = asyncio.Semaphore(concurrency)
    logs: dict[int, RewardLog] = {}
    transcripts: list[Transcript] = []

    async def answer(i: int, prompt: Prompt) -> dict[str, Any]:
        line = {"question": prompt.question, "prompt": prompt.text, "answer": prompt.answer}
        name, partial = f"eval-{policy.version}-{i}", PartialGroup(1)
        try:
            async with slots:
                group = await rollout.run(name, prompt, partial, eval_version=policy.version)
        except GroupDropped as e:
            line["failed"] = str(e)
            return line
        finally:
            for transcript in filter(None, (episode.transcript for episode in partial.episodes)):
                transcripts.append(transcript)
                # A message may hold NaN, which eval.json may not.
                line["episode"] = json_text.parse(json_text.text_of(asdict(transcript)).encode())
            partial.close()
        logs[i] = group.reward_log
        reward = group.rewards[0] if math.isfinite(group.rewards[0]) else None
        failures = (sum(v) for key, v in group.reward_log.items() if key.endswith("/failed"))
        if reward is None and any(failures):
            line["failed"] = "a reward function failed"
        return {**line, "response": group.texts[0], "reward": reward, "version": policy.version}

    answers = await asyncio.gather(*(answer(i, p) for i, p in enumerate(prompts)))
    scored = [logs[i] for i, a in enumerate(answers) if "failed" not in a]
    # With an environment, the length of a prompt is known only now.
    answers = [a for a in answers if not a.get("failed", "").startswith(TOO_LONG)]
    rewards = [a["reward"] for a in answers if a.get("reward") is not None]
    failed = sum("failed" in a for a in answers)
    wrong = failed + scored.count({})  # no function scores an episode with the timeout reward
    lowest = min([lowest, *rewards])
    counted = rewards + [lowest] * failed
    return {
        "reward/mean": sum(counted) / len(counted) if rewards else None,
        "reward/floor": lowest,
        "accuracy": accuracy_of(scored, wrong),
        "prompts": len(answers),
        "failed": failed,
        "unjudged": len(answers) - len(rewards),
        "policy_version": policy.version,
        "step": policy.state.step,
        **reward_metrics(logs.values()),
        **{f"episodes/{key}": value for key, value in sums_of(transcripts).items()},
        "answers": answers,
    }
