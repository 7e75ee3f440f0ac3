"""The example's reward. Its signature is verl's; TRL's and slime's work too."""

import re
from typing import Any


def compute_score(
    data_source: str, solution_str: str, ground_truth: Any, extra_info: dict[str, Any]
) -> dict[str, float]:
    """`solution_str` is the model's response, `ground_truth` the row's answer, and `extra_info`
    holds all of the row's columns. "score" is the reward; other numbers are logged."""
    given, wanted = words(solution_str), words(str(ground_truth))
    if given == wanted:
        return {"score": 1.0, "accuracy": 1.0}
    # An untrained model rarely gives the answer alone, so it needs partial credit to learn from:
    # the shorter a response that contains the answer, the better.
    contains = bool(given) and set(wanted) <= set(given)
    return {"score": len(wanted) / (len(given) + 1) if contains else 0.0, "accuracy": 0.0}


def words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())
