"""Plans a job's roles on its Ray cluster before any of them starts."""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.host.gpus import visible_gpus
from torchtitan_rl_ft.roles.session import Session


def prepare(resolved: Resolved, session: Session) -> Resolved:
    """Write the plan into the run folder. Returns the job with `job.use_gpus` decided."""
    from torchtitan_rl_ft.supervisor.launchers import ray_cluster

    cluster = resolved.sections.cluster
    ray_cluster.connect(cluster.address)
    nodes = ray_cluster.nodes()
    (head,) = (node for node in nodes if node.id == ray_cluster.own_node_id())
    gpus = resolved.sections.job.use_gpus and any("GPU" in node.total for node in nodes)
    ClusterPlan(
        head_address=head.address,
        resource="GPU" if gpus else "CPU",
        nodes_per_group=cluster.nodes_per_group or 1,
    ).write(resolved.run_folder)
    if not visible_gpus():
        return resolved.with_choice("job.use_gpus", False, "no GPU was found")
    return resolved
