"""The share of right answers in an evaluation, if the reward tells right from wrong."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable

from torchtitan_rl_ft.rewards.scores import RewardLog

LOGGED_AS = ("accuracy", "acc")

JUDGES = ("exact_match", "math", "accuracy", "accuracy_reward")
"""Names of functions that judge the answer, as opposed to its format or length."""


def accuracy_key(logs: Iterable[RewardLog]) -> str:
    """The key of the accuracy that a reward function logs, or else of a reward that is always 0
    or 1. Empty if there is neither, or if several functions qualify."""
    functions: dict[str, RewardLog] = defaultdict(lambda: defaultdict(list))
    for log in logs:
        for key, values in log.items():
            _, name, metric = key.split("/", 2)
            functions[name][metric] += values
    found = [(name, key) for name, metrics in functions.items() if (key := _logged(metrics))] or [
        (name, "mean")
        for name, metrics in functions.items()
        if (len(functions) == 1 or name in JUDGES) and set(metrics["mean"]) <= {0, 1}
    ]
    match found:
        case [(name, key)] if functions[name][key]:
            return f"rewards/{name}/{key}"
    return ""


def _logged(metrics: RewardLog) -> str:
    """An accuracy that is logged for only some answers says nothing about the others."""
    for key in LOGGED_AS:
        values = metrics[key]
        if values and len(values) >= len(metrics["mean"]) and all(0 <= v <= 1 for v in values):
            return key
    return ""


def pass_at(k: int, right: int, answers: int) -> float:
    """The chance that k of the answers, drawn without replacement, include a right one."""
    k = min(k, answers)
    return 1 - math.comb(answers - right, k) / math.comb(answers, k)
