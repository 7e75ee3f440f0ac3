"""The released import path of `data/shuffle.py`."""

import sys

from torchtitan_rl_ft.data.shuffle import ShuffledVisits

__all__ = ["ShuffledVisits"]

sys.modules[__name__] = sys.modules["torchtitan_rl_ft.data.shuffle"]
