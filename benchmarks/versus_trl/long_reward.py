"""The reward of the long load. It differs within a group, so that every sample has a gradient."""

from typing import Any


def compute_score(
    data_source: str, solution_str: str, ground_truth: Any, extra_info: dict[str, Any]
) -> dict[str, float]:
    return {"score": len(solution_str) / 1000}
