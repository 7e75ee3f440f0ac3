"""The released import path of `planning/cluster_plan.py`."""

from torchtitan_rl_ft.planning.cluster_plan import ClusterPlan

__all__ = ["ClusterPlan"]
