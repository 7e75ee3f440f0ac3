"""Tells `torchtitan scale` how many of the new replica groups and engines a cluster cannot hold."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from torchtitan_rl_ft.config.derived.cluster_needs import shape_of
from torchtitan_rl_ft.config.derived.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.supervisor.launchers.node_health import Node


def without_room(job: Resolved, nodes: Iterable[Node], added: Mapping[str, int]) -> dict[str, int]:
    """The keys are "engines" and "replica_groups". Room is given in the order of `added`."""
    plan = ClusterPlan.read(job.run_folder)
    free = [node.free.get(plan.resource, 0) for node in nodes if not node.draining]
    waiting: dict[str, int] = {}
    for what, count in added.items():
        for _ in range(count):
            span, needed = shape_of(job.sections, plan.nodes_per_group, what)
            free.sort(reverse=True)
            if len(free) >= span and free[span - 1] >= needed:
                free[:span] = [devices - needed for devices in free[:span]]
            else:
                waiting[what] = waiting.get(what, 0) + 1
    return waiting
