"""The released import path of `planning/cluster_plan.py`."""

import sys

from torchtitan_rl_ft.planning.cluster_plan import ClusterPlan

__all__ = ["ClusterPlan"]

sys.modules[__name__] = sys.modules["torchtitan_rl_ft.planning.cluster_plan"]
