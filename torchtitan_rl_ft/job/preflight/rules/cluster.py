"""What a job on a Ray cluster may not ask for."""

from __future__ import annotations

import re
from collections.abc import Iterator

from torchtitan_rl_ft.base.host.ports import has_port
from torchtitan_rl_ft.config.derived.command import argv_of
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments
from torchtitan_rl_ft.config.planning.placement import engine_arguments
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

LAUNCHER = "cluster.launcher"

_CHOSEN_PER_NODE = ("--base-gpu-id", "--host", "--port", "--nccl-port", "--dist-init-addr")


def address_problem(address: str) -> str | None:
    """Say why an address is not that of a running cluster, or return None. Ray would start a
    cluster of its own for "local"."""
    if "://" in address:
        return (
            "Ray Client (ray://) and dashboard addresses are not supported; run the command on a "
            'node of the cluster, or with `ray job submit`, and use "auto"'
        )
    if address != "auto" and not has_port(address):
        return 'expected "auto", or HOST:PORT of a running Ray head'
    return None


def on_ray(job: CheckedJob) -> Iterator[Finding]:
    """Check the keys of [cluster], and refuse what a job chooses itself on each node."""
    sections = job.resolved.sections
    cluster, rollout = sections.cluster, sections.rollout
    if not cluster.on_ray:
        if cluster.health_command:
            rule = "the health command runs only on Ray; on one host, run it before the job"
            yield job.broken(rule, "cluster.health_command", LAUNCHER)
        return
    try:
        argv_of(cluster.health_command)
    except ValueError as e:
        yield job.broken(str(e), "cluster.health_command")
    for name in cluster.exclude_nodes:
        if not re.fullmatch(r"[\w.:-]+", name.strip()):
            rule = f"{name!r} is not a host name or an address; list each node, without patterns"
            yield job.broken(rule, "cluster.exclude_nodes")
    problem = address_problem(cluster.address)
    if problem:
        yield job.broken(problem, "cluster.address")
    if sections.fault_tolerance.ranks_per_group % max(1, cluster.nodes_per_group):
        rule = "ranks_per_group must be a multiple of nodes_per_group"
        yield job.broken(rule, "fault_tolerance.ranks_per_group", "cluster.nodes_per_group")
    problem = spanning_problem(job.resolved, cluster.nodes_per_group)
    if problem:
        yield refusal(problem)
    if sections.fault_tolerance.heal_address:
        rule = "on Ray each replica group uses the address of its node; remove heal_address"
        yield job.broken(rule, "fault_tolerance.heal_address", LAUNCHER)
    for rule in dict.fromkeys(_engine_arguments(rollout)):
        yield job.broken(rule, LAUNCHER)


def spanning_problem(resolved: Resolved, nodes_per_group: int) -> str | None:
    """Refuse in-process restarts for a group that spans nodes. The survey also calls this, with the
    number that it has derived."""
    if nodes_per_group < 2 or not resolved.sections.recovery.inprocess_restart:
        return None
    return (
        f"a replica group spans {nodes_per_group} nodes, and such ranks cannot restart in process; "
        f"turn that off: {resolved.where('recovery.inprocess_restart')}"
    )


def _engine_arguments(rollout: RolloutSection) -> Iterator[str]:
    """Yield the arguments that differ from node to node, and so cannot be given. The messages do
    not repeat their values, which may hold a secret."""
    for group in engine_groups(rollout):
        arguments = SGLangArguments.if_readable(engine_arguments(rollout, group))
        if arguments is None:
            continue
        for name in _CHOSEN_PER_NODE:
            if arguments.value(name) is not None:
                yield f"on Ray the job chooses {name} for each engine; remove it from engine_args"


def warnings(job: CheckedJob) -> Iterator[Finding]:
    """Warn of keys of [cluster] that have no effect without Ray, or without its autoscaler."""
    cluster = job.resolved.sections.cluster
    alone = 'the job runs on this host alone; set cluster.launcher to "ray" to use the cluster'
    if not cluster.on_ray and job.resolved.given("cluster.address"):
        yield job.warning(alone, "cluster.address", LAUNCHER)
    if not cluster.on_ray and cluster.autoscale:
        yield job.warning(alone, "cluster.autoscale", LAUNCHER)
    if not cluster.on_ray and cluster.exclude_nodes:
        yield job.warning(alone, "cluster.exclude_nodes", LAUNCHER)
    if cluster.spare_nodes and not cluster.autoscale:
        rule = "only a job with autoscale asks for spare nodes"
        yield job.warning(rule, "cluster.spare_nodes", "cluster.autoscale")
