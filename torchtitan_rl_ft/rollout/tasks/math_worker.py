"""The comparison behind `MathReward`, at its released import path."""

from torchtitan_rl_ft.rewards.math import score

__all__ = ["score"]
