"""The released import path of `rewards/pool.py`."""

from torchtitan_rl_ft.rewards.pool import WorkerDied, WorkerPool, WorkerTimeout

__all__ = ["WorkerDied", "WorkerPool", "WorkerTimeout"]
