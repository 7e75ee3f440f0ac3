"""The part of `torchtitan check` and `torchtitan doctor` for a job on Ray."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from torchtitan_rl_ft.commands.check import costs
from torchtitan_rl_ft.commands.findings import Finding
from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.host.gpus import visible_gpus
from torchtitan_rl_ft.job.session import Session
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.planning.fit import UNKNOWN_MEMORY, shortfalls
from torchtitan_rl_ft.planning.job_plan import JobPlan
from torchtitan_rl_ft.planning.text import render
from torchtitan_rl_ft.preflight import checks, cluster
from torchtitan_rl_ft.preflight.connection import connect, require_extra
from torchtitan_rl_ft.preflight.layout import ClusterLayout
from torchtitan_rl_ft.preflight.node_facts import SurveyedNode
from torchtitan_rl_ft.preflight.survey import Survey
from torchtitan_rl_ft.supervisor.launchers.node_health import Node

MAX_NODES = 1024

PASSED = {
    "nodes": "all answer",
    "versions": "equal on all nodes",
    "host names": "each machine has its own",
    "addresses": "no node is cut off on loopback",
    "Ray token": "required by all nodes",
    "node GPUs": "all that Ray offers exist",
    "run folder": "shared and writable",
    "model": "readable on all nodes",
    "connections": "the job's ports are open",
    "node setup": "engines and weight servers have what they need",
    "room": "the job fits",
}


def survey(job: Resolved, nodes: int | None, *, live: bool) -> Survey:
    """The `live` cluster, or one of so many `nodes`. Raises ConfigError."""
    if not live:
        return _described(job, 1 if nodes is None else nodes)
    try:
        connect(job.sections.cluster.address)
    except ConfigError as e:
        raise ConfigError(f"{e}. To plan without a cluster, add --nodes N --gpus N") from None
    return cluster.survey(job, Session(job))


def _described(job: Resolved, count: int) -> Survey:
    """A cluster whose nodes, the head among them, each have the visible GPUs and enough CPUs.
    Raises ConfigError."""
    if not 1 <= count <= MAX_NODES:
        raise ConfigError(f"--nodes must be from 1 to {MAX_NODES}, not {count}")
    require_extra("scipy")
    gpus = visible_gpus()
    devices = {"GPU": len(gpus), "CPU": JobPlan.of(job.sections).devices_needed}
    names = ["head", *(f"node{n}" for n in range(1, count))]
    members = [SurveyedNode(Node(name, name, "", devices, devices), gpus) for name in names]
    layout = ClusterLayout.of(job, members, kept={})
    if layout.resource == "GPU" and not gpus:
        raise ConfigError("the job needs GPUs: add --gpus N, the number on each node")
    return Survey(layout, {"room": layout.room_problem()}, list(layout.warnings()))


def show_plan(found: Survey, model: ModelSize | None, say: Callable[[str], None]) -> None:
    """Without `model`, show only the devices."""
    layout = found.require()
    job, plan = layout.resolved, layout.plan
    assert plan is not None
    warnings = list(shortfalls(job, plan, model))
    used = sum(roles.ranks for roles in plan.sets for name in roles.names if name in plan.nodes)
    total = sum(int(member.node.total.get(layout.resource, 0)) for member in layout.members)
    title = f"the job uses {used} of {total} {layout.resource}s on {_nodes(layout)}"
    if not job.sections.job.use_gpus:
        title += ", and runs on the CPU"
    gpus = [gpu for member in layout.members for gpu in member.gpus]
    if model is not None:
        title += "; estimated peak memory:"
        if job.sections.job.use_gpus and not all(gpu.memory_bytes for gpu in gpus):
            warnings.append(UNKNOWN_MEMORY)
    say("\n    ".join([title, *render(job, plan, model, layout.resource)]))
    for warning in dict.fromkeys([*found.warnings, *warnings, *checks.check_trainer_host(job)]):
        say(f"warning: {warning}")
    for line in costs(job, model, gpus, plan.nodes) if model else ():
        say(line)


def findings(job: Resolved) -> Iterator[Finding]:
    """What `torchtitan run` checks before it starts."""
    try:
        found = cluster.survey(job, Session(job))
    except ConfigError as e:
        yield Finding("cluster", False, str(e))
        return
    if found.layout is not None:
        names = listed([member.node.name for member in found.layout.members])
        yield Finding("cluster", True, f"{_nodes(found.layout)}: {names}")
    for name, problem in found.problems.items():
        yield Finding(name, problem is None, problem or PASSED[name])
    for problem in checks.check_trainer_host(found.layout.resolved) if found.layout else ():
        yield Finding("trainers", False, problem)
    for warning in found.warnings:
        yield Finding("placement", None, warning)


def _nodes(layout: ClusterLayout) -> str:
    return f"{len(layout.members)} node{'s' * (len(layout.members) > 1)}"
