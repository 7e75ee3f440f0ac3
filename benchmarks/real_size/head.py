"""`torchtitan` with the stand-in for Ray, and with the scripted trainer in place of real ones."""

from __future__ import annotations

import sys
from dataclasses import replace
from unittest.mock import Mock, patch

from benchmarks.real_size import stand_in_ray
from benchmarks.real_size.load import GPUS_PER_NODE

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.job import setup as job
from torchtitan_rl_ft.job.setup import role_specs
from torchtitan_rl_ft.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.preflight import cluster
from torchtitan_rl_ft.preflight.rows import host
from torchtitan_rl_ft.preflight.start import Start
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.supervisor.role_spec import RoleSpec


def write_plan(start: Start) -> None:
    """Each replica group has a node, and the engines fill the others."""
    resolved = start.job
    groups = resolved.sections.fault_tolerance.replica_groups
    nodes = {f"trainer-{group}": [stand_in_ray.node_name(group)] for group in range(groups)}
    for slot in range(resolved.sections.rollout.engines):
        nodes[f"engine-{slot}"] = [stand_in_ray.node_name(groups + slot // GPUS_PER_NODE)]
    ClusterPlan(head_address="127.0.0.1", resource="GPU", nodes=nodes).write(resolved.run_folder)


def scripted_specs(sections: Sections, folder: RunFolder) -> list[RoleSpec]:
    modules = {"serving": f"{__package__}.head"}
    for group in range(sections.fault_tolerance.replica_groups):
        modules[f"trainer-{group}"] = f"{__package__}.trainer"
    return [
        replace(s, argv=(sys.executable, "-m", modules.get(s.name, s.argv[2]), *s.argv[3:]))
        for s in role_specs(sections, folder)
    ]


if __name__ == "__main__":
    sys.modules["torchtitan_rl_ft.supervisor.launchers.ray_cluster"] = stand_in_ray
    with (
        patch.object(cluster, "connect"),
        patch.object(cluster, "survey", return_value=Mock(layout=None, warnings=[])),
        patch.object(host, "shortfalls", return_value=[]),
        patch.object(cluster, "write_plan", write_plan),
        patch.object(job, "role_specs", scripted_specs),
    ):
        sys.exit(cli.main())
