"""The figures of each set of a mixture, for the metrics of a batch's step."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Sequence
from statistics import fmean
from typing import Any

import numpy as np

from torchtitan_rl_ft.rollout.advantages import has_signal
from torchtitan_rl_ft.rollout.evaluation.accuracy import LOGGED_AS, accuracies
from torchtitan_rl_ft.rollout.sealing import AcceptedGroup
from torchtitan_rl_ft.task.rewards.scores import RewardLog, reward_metrics


def set_record(name: str, logs: Sequence[RewardLog | None]) -> dict[str, Any]:
    """Return what the journal keeps with a group of the set `name`, for `set_metrics`.

    `logs` has the log of each answer, or None if the answer counts as wrong.
    """
    needed = ("mean", *LOGGED_AS)
    short = [log and {k: v for k, v in log.items() if k.split("/", 2)[2] in needed} for log in logs]
    return {"data_set": name, "answer_logs": short}


def dropped_metrics(
    name: str, rewards: Sequence[float], record: dict[str, Any], judges: Collection[str]
) -> list[str]:
    """Return the metrics that count a dropped group of the set `name`. It had these rewards and
    this `set_record`, which are empty if it was not scored."""
    kinds = ["dropped"]
    if rewards and not any(map(math.isfinite, rewards)):
        kinds.append("dropped_unscored")
    elif record and None not in (logs := record["answer_logs"]):
        marks = [mark for mark in accuracies(logs, judges) or () if mark is not None]
        kinds += ["dropped_right"] if marks and min(marks) >= 1 else []
    return [f"sets/{name}/{kind}" for kind in kinds]


def set_metrics(groups: Sequence[AcceptedGroup], judges: Collection[str]) -> dict[str, float]:
    """Return the metrics `sets/NAME/...` of the sets that have a group in the batch. `judges` are
    the functions of `rl.judge_by`."""
    by_set: dict[str, list[AcceptedGroup]] = defaultdict(list)
    for group in (group for group in groups if "data_set" in group.meta):
        by_set[group.meta["data_set"]].append(group)
    return {
        f"sets/{name}/{key}": value
        for name in sorted(by_set)
        for key, value in _figures(by_set[name], judges).items()
    }


def _figures(groups: Sequence[AcceptedGroup], judges: Collection[str]) -> dict[str, float]:
    functions = reward_metrics(g.reward_log for g in groups).items()
    figures = {
        "prompts": len(groups),
        "truncated/fraction": float(np.concatenate([g.arrays["truncated"] for g in groups]).mean()),
        "zero_signal/fraction": fmean(not has_signal(g.arrays["rewards"]) for g in groups),
        **{k: v for k, v in functions if k.startswith("rewards/") and k.split("/")[2:] == ["mean"]},
    }
    scored = [
        (reward, log)
        for group in groups
        for reward, log in zip(
            group.arrays["rewards"].tolist(), group.meta["answer_logs"], strict=True
        )
        if math.isfinite(reward)
    ]
    if scored:
        figures["reward/mean"] = fmean(reward for reward, _ in scored)
    logs = [log for _, log in scored if log is not None]
    found = accuracies(logs, judges)
    if found:
        marks = [min(max(mark, 0.0), 1.0) for mark in found if mark is not None]
        figures["accuracy"] = sum(marks) / (len(marks) + len(scored) - len(logs))
    return figures
