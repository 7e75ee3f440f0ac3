"""The released import path of `rewards/pool.py`."""

import sys

from torchtitan_rl_ft.rewards.pool import WorkerDied, WorkerPool, WorkerTimeout

__all__ = ["WorkerDied", "WorkerPool", "WorkerTimeout"]

sys.modules[__name__] = sys.modules["torchtitan_rl_ft.rewards.pool"]
