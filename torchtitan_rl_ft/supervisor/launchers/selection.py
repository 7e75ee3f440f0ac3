"""The launchers that `cluster.launcher` selects. Ray is imported only for a job that uses it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventLog
from torchtitan_rl_ft.base.host.network import ADDRESS_ENV
from torchtitan_rl_ft.base.rpc.client import RoleClient
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.supervisor import library_env
from torchtitan_rl_ft.supervisor.borrowing import EngineDevices
from torchtitan_rl_ft.supervisor.launchers.base import Needs, Preload, ProcessLauncher
from torchtitan_rl_ft.supervisor.launchers.colocated import ColocatedEngines, ColocatedTrainers
from torchtitan_rl_ft.supervisor.launchers.file_sync import RunSync
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher
from torchtitan_rl_ft.supervisor.launchers.node_health import NodeHealth
from torchtitan_rl_ft.supervisor.launchers.ray_launcher import RayLauncher
from torchtitan_rl_ft.supervisor.role import Cluster

FORK_SERVER = (sys.executable, "-m", "torchtitan_rl_ft.job.roles.fork_server")


SERVING_RESTART_S = 60.0
"""The least time for which engines on other nodes wait for a new serving role."""


def head_env(resolved: Resolved) -> dict[str, str]:
    """Makes the roles on this host listen where the other nodes reach them."""
    if not JobPlan.of(resolved.sections).on_cluster:
        return {}
    return {ADDRESS_ENV: ClusterPlan.read(resolved.run_folder).head_address}


def trainer_cluster(
    resolved: Resolved, job_id: str, session_id: str, events: EventLog, lender: RoleClient | None
) -> Cluster | None:
    """None if the trainers run on this host. `lender` is serving, if it gives up devices."""
    sections, folder = resolved.sections, resolved.run_folder
    plan = JobPlan.of(sections)
    if not plan.on_cluster:
        return None
    nodes, devices = plan.spanning(ClusterPlan.read(folder).nodes_per_group).trainers.shape
    places = {name: roles.nodes for roles in plan.engines for name in roles.names}
    colocated = partial(ColocatedTrainers, session=session_id, engines=places)
    kind = colocated if plan.colocated else RayLauncher
    launcher = _ray_launcher(kind, resolved, job_id, events, sync=RunSync(folder, events))
    engines = EngineDevices(lender, job_id, launcher.free_devices, events) if lender else None
    preload = (
        Preload(FORK_SERVER, library_env.of_fork_server) if sections.recovery.fork_server else None
    )
    return Cluster(launcher, Needs(nodes=nodes, devices=devices), engines, preload)


def serving_launcher(resolved: Resolved, session_id: str, events: EventLog) -> ProcessLauncher:
    """For engines and weight servers. Their places outlive the serving role."""
    sections = resolved.sections
    plan = JobPlan.of(sections)
    if not plan.on_cluster:
        return LocalLauncher(
            warn=lambda problem: ev.emit(
                events, ev.Warn, cause=f"the engines' fork server {problem}"
            )
        )
    keep_s = max(SERVING_RESTART_S, sections.rollout.retain_ttl)
    kind = ColocatedEngines if plan.colocated else RayLauncher
    return _ray_launcher(kind, resolved, session_id, events, keep_s=keep_s)


def _ray_launcher(
    kind: Callable[..., RayLauncher],
    resolved: Resolved,
    owner: str,
    events: EventLog,
    keep_s: float | None = None,
    sync: RunSync | None = None,
) -> RayLauncher:
    from torchtitan_rl_ft.supervisor.launchers import ray_cluster

    cluster, plan = resolved.sections.cluster, ClusterPlan.read(resolved.run_folder)
    ray_cluster.connect(cluster.address)
    timeout_s, health = cluster.node_timeout_s, NodeHealth(resolved.run_folder, events)
    return kind(ray_cluster, plan, owner, timeout_s, keep_s=keep_s, sync=sync, health=health)
