"""Mathematics: problems from a data file, answers compared by math-verify.

rl.data_source = "torchtitan_rl_ft.rollout.tasks.math:MathProblems?path=math.jsonl"
rl.reward      = "torchtitan_rl_ft.rollout.tasks.math:MathReward"
"""

from __future__ import annotations

import logging

from torchtitan_rl_ft.rewards.functions import PluginWorkers, WorkerReward, WorkerSettings
from torchtitan_rl_ft.rollout.protocols import PluginContext, Prompt, Response
from torchtitan_rl_ft.rollout.tasks.math_problems import (
    DEFAULT_HELD_OUT,
    INSTRUCTION,
    MathProblems,
    read_problems,
)

__all__ = ["DEFAULT_HELD_OUT", "INSTRUCTION", "MathProblems", "MathReward", "read_problems"]

logger = logging.getLogger(__name__)

TIMEOUT_S = 15.0  # math-verify gives each parse and each comparison 5 s


class MathReward:
    """The built-in reward `math` as a plug-in class. Options: `workers` (processes) and
    `timeout_s` (for one response, which is unscored if it takes longer)."""

    def __init__(self, context: PluginContext) -> None:
        settings = WorkerSettings(
            timeout_s=float(context.options.get("timeout_s", TIMEOUT_S)),
            workers=int(context.options.get("workers", 0)),
        )
        self._math = WorkerReward("math", PluginWorkers("rl.reward", ["math"], context, settings))

    async def __call__(self, prompt: Prompt, response: Response) -> float | None:
        (score,) = await self._math.scores(prompt, [response])
        if score.error:
            logger.warning("problem %d: the response is unscored: %s", prompt.index, score.error)
        return score.value

    async def close(self) -> None:
        await self._math.close()
