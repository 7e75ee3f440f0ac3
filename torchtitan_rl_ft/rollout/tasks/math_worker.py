"""The comparison behind `MathReward`, at its released import path."""

import sys

from torchtitan_rl_ft.rewards.math import score

__all__ = ["score"]

sys.modules[__name__] = sys.modules["torchtitan_rl_ft.rewards.math"]
