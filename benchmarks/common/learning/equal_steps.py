"""Arguments that give every step of a job the same work."""

import json
import zlib
from typing import Any

IGNORE_EOS = '--preferred-sampling-params={"ignore_eos":true}'


def arguments(tokens: int) -> list[str]:
    """Every answer has `tokens` tokens, and the trainer skips none."""
    return [
        *("--rollout.max_response_tokens", str(tokens)),
        *("--rollout.engine_args", json.dumps([IGNORE_EOS])),
        *("--rl.reward", f"{__file__}:compute_score"),
    ]


def compute_score(
    data_source: str, solution_str: str, ground_truth: Any, extra_info: dict[str, Any]
) -> dict[str, float]:
    """It differs within a group, so that every sample has a gradient."""
    return {"score": zlib.crc32(solution_str.encode()) / 2**32}
