"""The released import path of `data/shuffle.py`."""

from torchtitan_rl_ft.data.shuffle import ShuffledVisits

__all__ = ["ShuffledVisits"]
