"""A reward with verl's signature. "score" is trained on, and other numbers are logged."""

import re
from typing import Any


def compute_score(
    data_source: str, solution_str: str, ground_truth: Any, extra_info: Any = None
) -> dict[str, float]:
    words, customer = re.findall(r"\w+", solution_str), str(ground_truth)
    # Partial credit gives the untrained model something to learn from.
    score = 1 / len(words) if customer in words else 0.0
    return {"score": score, "accuracy": float(words == [customer])}
