"""Mathematics: problems from a data file, answers compared by math-verify.

rl.data_source = "torchtitan_rl_ft.rollout.tasks.math:MathProblems?path=math.jsonl"
rl.reward      = "torchtitan_rl_ft.rollout.tasks.math:MathReward"
"""

from __future__ import annotations

from torchtitan_rl_ft.rollout.protocols import PluginContext, Prompt, Response
from torchtitan_rl_ft.rollout.tasks.math_problems import (
    DEFAULT_HELD_OUT,
    INSTRUCTION,
    MathProblems,
    read_problems,
)

__all__ = ["DEFAULT_HELD_OUT", "INSTRUCTION", "MathProblems", "MathReward", "read_problems"]


class MathReward:
    """The built-in reward `math` as a plug-in class, which stored runs name."""

    def __init__(self, context: PluginContext) -> None:
        pass

    def __call__(self, prompt: Prompt, response: Response) -> float | None:
        from torchtitan_rl_ft.rewards.math import math  # slow to import

        return math(prompt, response)
