"""The chaos role, which injects the faults in a job's `[chaos]` section."""

from __future__ import annotations

import contextlib
import copy
import os
import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventLog, EventSink
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.ports import HOST
from torchtitan_rl_ft.base.host.stop_signal import stop_event
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.base.rpc.serving import STATUS_ROUTE
from torchtitan_rl_ft.base.run_folder import start_count
from torchtitan_rl_ft.config.origins import Origin, Source
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.chaos import disk, engine_wrapper, failing_reduce
from torchtitan_rl_ft.job.chaos.holds import Holds
from torchtitan_rl_ft.job.chaos.injection_log import InjectionLog
from torchtitan_rl_ft.job.chaos.injector import Injector
from torchtitan_rl_ft.job.chaos.job_faults import JobFaults, numbered
from torchtitan_rl_ft.job.chaos.orders import Orders
from torchtitan_rl_ft.job.chaos.schedule import Schedule
from torchtitan_rl_ft.job.chaos.targets import Targets
from torchtitan_rl_ft.reports.otel import export_events
from torchtitan_rl_ft.supervisor.launchers.node_calls import NodeCalls

NAME = "chaos"
STATUS_TIMEOUT_S = 1.0


def main(resolved: Resolved) -> int:
    """Inject the plan of `resolved`, until SIGTERM or SIGINT."""
    folder, chaos = resolved.run_folder, resolved.sections.chaos
    stop = stop_event()
    events = EventLog(
        folder.events, run=folder.path.name, role=NAME, name=NAME, attempt=start_count()
    )
    export_events(events, resolved.sections.otel, folder.secret())
    try:
        plan = JobFaults.of(chaos)
        schedule = plan.schedule(chaos, time.monotonic())
        with job_injector(resolved, schedule, InjectionLog(folder), events, chaos.seed) as injector:
            ev.emit(events, ev.Ready, faults=len(plan.faults))
            injector.run(stop)
    except (OSError, ValueError) as e:
        print(f"torchtitan: error: chaos: {e}", file=sys.stderr)
        return ExitCode.FAILED
    finally:
        events.close()
    return ExitCode.DONE


@contextlib.contextmanager
def job_injector(
    resolved: Resolved, schedule: Schedule, log: InjectionLog, events: EventSink, seed: int
) -> Iterator[Injector]:
    """An injector for the processes of a job. `seed` chooses the victims of "any ..." targets."""
    folder, cluster = resolved.run_folder, resolved.sections.cluster
    nodes = NodeCalls.of(cluster)
    try:
        serving = RoleClient("serving", lambda: folder.role_url("serving"), folder.secret())
    except FileNotFoundError:  # another user's or host's job: find engines by their events alone
        serving = None

    def status() -> Mapping[str, Any] | None:
        try:
            return serving.get(STATUS_ROUTE, deadline_s=STATUS_TIMEOUT_S) if serving else None
        except (RoleUnreachable, RoleRefused):  # serving may be a victim itself
            return None

    roles = JobPlan.of(resolved.sections)
    targets = Targets(folder, numbered(resolved), status, seed, nodes, roles.trainers.ranks)
    address = ClusterPlan.read(folder).head_address if roles.on_cluster else HOST
    holds = Holds(folder, lambda name: disk.of(name, resolved), nodes, address)
    try:
        yield Injector(folder, schedule, targets, log, events, holds)
    finally:
        if serving is not None:
            serving.close()


def made_ready(resolved: Resolved) -> Resolved:
    """Prepare a job for its faults, and return its adjusted configuration. Raises OSError.

    A blackhole of an engine needs engines behind proxies. Faults inside a process need wrappers,
    which the roles inherit through this process's environment.
    """
    if not resolved.sections.chaos.enable:
        return resolved
    plan = JobFaults.of(resolved.sections.chaos)
    if plan.needs_wrappers():
        orders = Orders(resolved.run_folder)
        for name in orders.read():  # left by an injector that was killed with an earlier job
            orders.withdraw(name)
        failing_reduce.install(os.environ)
    return _behind_proxies(resolved) if plan.needs_engine_proxies() else resolved


def _behind_proxies(resolved: Resolved) -> Resolved:
    """Return the job with an interpreter for its engines that starts each behind a proxy."""
    path = resolved.run_folder.path / "chaos" / "engine_python"
    python = resolved.sections.rollout.engine_python
    if python == str(path):  # set by an earlier start of this run
        return resolved
    resolved.run_folder.create()
    script = engine_wrapper.make_interpreter(path, python)
    values = copy.deepcopy(resolved.values)
    values["rollout"]["engine_python"] = str(script)
    why = Origin(Source.CHAOS, "engines behind proxies, for a black hole")
    return Resolved(values, {**resolved.origins, "rollout.engine_python": why})
