"""The share of right answers in an evaluation, if the reward tells right from wrong."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Iterable

from torchtitan_rl_ft.rewards.scores import RewardLog

LOGGED_AS = ("accuracy", "acc")

JUDGES = ("exact_match", "math", "MathReward", "accuracy", "accuracy_reward")
"""Names of functions that judge the answer, as opposed to its format or length."""


def accuracy_of(logs: Iterable[RewardLog], failed: int = 0) -> float | None:
    """The mean of the accuracy that a reward function logs, or else of a reward that is always 0
    or 1. None if there is neither, or if several functions qualify. `failed` more prompts, which
    have no log, count as wrong."""
    functions: dict[str, RewardLog] = defaultdict(lambda: defaultdict(list))
    for log in logs:
        for key, values in log.items():
            _, name, metric = key.split("/", 2)
            functions[name][metric] += values
    found = [values for metrics in functions.values() if (values := _logged(metrics))] or [
        metrics["mean"]
        for name, metrics in functions.items()
        if (len(functions) == 1 or name in JUDGES) and set(metrics["mean"]) <= {0, 1}
    ]
    return statistics.fmean(found[0] + [0.0] * failed) if len(found) == 1 and found[0] else None


def _logged(metrics: RewardLog) -> list[float]:
    """An accuracy that is logged for only some answers says nothing about the others."""
    for key in LOGGED_AS:
        values = metrics[key]
        if values and len(values) >= len(metrics["mean"]) and all(0 <= v <= 1 for v in values):
            return values
    return []
