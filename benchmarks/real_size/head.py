"""`torchtitan` with the stand-in for Ray, and with the scripted trainer in place of real ones."""

from __future__ import annotations

import sys
from dataclasses import replace
from unittest.mock import Mock, patch

from benchmarks.real_size import routes, stand_in_ray
from benchmarks.real_size.load import GPUS_PER_NODE, current

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.job import setup as job
from torchtitan_rl_ft.job.preflight import cluster, host_check
from torchtitan_rl_ft.job.preflight.checks import host
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.setup import role_specs
from torchtitan_rl_ft.supervisor.role_spec import RoleSpec


def write_plan(start: Start) -> None:
    load = current()
    nodes = {role: [*map(stand_in_ray.node_name, on)] for role, on in load.placement().items()}
    ClusterPlan(
        head_address="127.0.0.1",
        resource="GPU",
        group_devices=min(load.ranks_per_group, GPUS_PER_NODE),
        nodes_per_group=len(nodes["trainer-0"]),
        nodes=nodes,
    ).write(start.job.run_folder)


def scripted_specs(sections: Sections, folder: RunFolder) -> list[RoleSpec]:
    modules = {"serving": f"{__package__}.head"}
    if current().routes:
        modules["rollout"] = modules["serving"]
    for group in range(sections.fault_tolerance.replica_groups):
        modules[f"trainer-{group}"] = f"{__package__}{'.large' * current().large}.trainer"
    return [
        replace(s, argv=(sys.executable, "-m", modules.get(s.name, s.argv[2]), *s.argv[3:]))
        for s in role_specs(sections, folder)
    ]


if __name__ == "__main__":
    sys.modules["torchtitan_rl_ft.supervisor.launchers.ray_cluster"] = stand_in_ray
    if current().routes and "rollout" in sys.argv:
        patch("torchtitan_rl_ft.job.roles.rollout.needed_kinds", return_value=[routes.KIND]).start()
    with (
        patch.object(cluster, "connect"),
        patch.object(cluster, "survey", return_value=Mock(layout=None, warnings=[])),
        patch.object(host, "shortfalls", return_value=[]),
        patch.object(host_check, "capacity_findings", return_value=[]),
        patch.object(cluster, "write_plan", write_plan),
        patch.object(job, "role_specs", scripted_specs),
    ):
        sys.exit(cli.main())
