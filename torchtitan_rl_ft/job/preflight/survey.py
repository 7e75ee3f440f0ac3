"""Waits for a cluster's nodes, plans a job on them, and checks that it can run there.

    meet the nodes -> judge their answers, and plan -> try storage, ports and GPUs -> check the room
          ^                        |
          +-- while nodes or devices are missing

The checks go from causes to effects. Nodes with another version of this package would run other
code, so they are not tried at all. The result names only the first problem of each check, with
all the nodes that have it.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.exit_codes import Transient, is_transient, transient_if
from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.config.errors import ConfigError, counted, listed
from torchtitan_rl_ft.config.planning.job_plan import JobPlan, Nodes
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight import (
    bad_nodes,
    host_check,
    node_facts,
    reachability,
    storage,
    weight_nodes,
)
from torchtitan_rl_ft.job.preflight.auto_layout import Planner
from torchtitan_rl_ft.job.preflight.connection import require_extra
from torchtitan_rl_ft.job.preflight.findings import FACT, REFUSAL, WARNING, Finding, Severity, texts
from torchtitan_rl_ft.job.preflight.layout import ClusterLayout
from torchtitan_rl_ft.job.preflight.node_facts import SurveyedNode
from torchtitan_rl_ft.job.preflight.probes import Failed, NodeProbe, Silent, ask_all, first_problem
from torchtitan_rl_ft.serving.engines.environment import host_problem
from torchtitan_rl_ft.supervisor.launchers.base import PlaceLost
from torchtitan_rl_ft.supervisor.launchers.node_health import Node
from torchtitan_rl_ft.supervisor.launchers.ray_launcher import ACTOR_START_S
from torchtitan_rl_ft.supervisor.launchers.remote import Actor

POLL_S = 1.0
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


@dataclass
class Survey:
    """What the nodes of a cluster have answered, and the job's plan on them."""

    layout: ClusterLayout | None = None
    """None if the head does not answer, or if no node was asked."""

    problems: dict[str, str | None] = field(default_factory=dict)
    """The result of each check that ran. The causes of others come first."""

    warnings: list[str] = field(default_factory=list)

    def require(self) -> ClusterLayout:
        """Return the layout. Raises ConfigError with the first problem, and the first that a
        restart would meet."""
        found = list(filter(None, self.problems.values()))
        if found:
            raise ConfigError(dict.fromkeys([found[0], min(found, key=is_transient)]))
        assert self.layout is not None
        return self.layout

    def findings(self) -> Iterator[Finding]:
        """The nodes, and the result of each check that ran."""
        if self.layout is not None:
            names = [member.node.name for member in self.layout.members]
            nodes = counted(len(names), "node")
            yield Finding("cluster", FACT, f"{nodes}: {listed(names)}")
        for name, problem in self.problems.items():
            yield Finding(name, FACT if problem is None else REFUSAL, problem or PASSED[name])


class Surveyor:
    """Makes one survey of a cluster. It keeps a probe on each node until that is over."""

    def __init__(
        self,
        resolved: Resolved,
        cluster: Any,
        kept: Sequence[Actor],
        planner: Planner | None = None,
    ) -> None:
        """`cluster` is the module `ray_cluster`. `kept` are the places of the job's session."""
        self._resolved, self._cluster, self._kept = resolved, cluster, kept
        self._settings, self._planner = resolved.sections.cluster, planner
        self._resuming = resolved.run_folder.resolved_config.exists()
        self._versions = node_facts.installed_versions()
        self._probes: dict[str, NodeProbe] = {}
        self._answers: dict[str, SurveyedNode | Failed] = {}
        self._joined = 0

    async def run(self, wait_s: float, say: Callable[[str], None]) -> Survey:
        """Meet the nodes, plan the job, and try the nodes' storage, network and GPUs.

        This waits up to `wait_s` while nodes or devices are missing, and tells `say` so once.
        """
        try:
            survey = await self._wait_for_nodes(wait_s, say)
            if survey.layout is not None:
                if not survey.problems["versions"]:  # or else the nodes run other checks
                    await self._try_nodes(survey, survey.layout)
                survey.problems["room"] = self._room_problem(survey.layout)
                survey.warnings += survey.layout.warnings()
            return survey
        finally:
            await asyncio.gather(*(probe.close() for probe in self._probes.values()))

    def _room_problem(self, layout: ClusterLayout) -> str | None:
        """Say why the job does not fit. That is transient if something shows that devices are
        absent or taken."""
        problem = layout.room_problem(resuming=self._resuming)
        if problem is None or layout.shortage is None:
            return problem
        settings, nodes = self._settings, [member.node for member in layout.members]
        total = sum(node.total.get(layout.resource, 0) for node in nodes)
        free = sum(node.free.get(layout.resource, 0) for node in nodes if not node.draining)
        absent = self._joined < settings.expected_nodes or (not total and self._joined == 1)
        absent |= any(isinstance(answer, Failed) for answer in self._answers.values())
        may_pass = absent or free < total or settings.autoscale or self._resuming
        return Transient(problem) if may_pass else problem

    async def _wait_for_nodes(self, wait_s: float, say: Callable[[str], None]) -> Survey:
        """Plan the job again as nodes join, until it fits, a problem appears or the time is up."""
        kept, end_s, once = await self._kept_engines(), time.monotonic() + wait_s, Once()
        while True:
            nodes = await self._meet_nodes()
            self._joined = len(nodes)
            survey, expected = self._judge(nodes, kept), self._settings.expected_nodes
            survey.warnings += bad_nodes.warnings(self._resolved, nodes)
            if survey.layout is None or any(survey.problems.values()):
                return survey
            missing = survey.layout.shortage
            if len(nodes) < expected:
                missing = f"only {len(nodes)} of {expected} have joined (cluster.expected_nodes)"
                survey.warnings.append(f"nodes are missing: {missing}")
            if missing is None or time.monotonic() >= end_s:
                return survey
            if once.first():
                say(f"waiting up to {wait_s:g} s for nodes (cluster.join_timeout_s): {missing}")
            await asyncio.sleep(POLL_S)

    async def _kept_engines(self) -> Nodes:
        """Return the nodes on which the kept session's engines run, by role. Those that do not
        answer are left out."""
        found = defaultdict(list)

        async def ask(actor: Actor) -> None:
            with contextlib.suppress(PlaceLost, TimeoutError):
                place = await asyncio.wait_for(
                    actor.call("identify"), self._settings.node_timeout_s
                )
                found[place.role].append(place.node)

        await asyncio.gather(*map(ask, self._kept))
        return {role: sorted(nodes) for role, nodes in found.items()}

    async def _meet_nodes(self) -> list[Node]:
        """The living nodes, head first. Each has answered or failed to, if it could be asked.
        An excluded node is not asked, because it may be broken."""

        async def meet(node: Node) -> None:
            limit_s = ACTOR_START_S + self._settings.node_timeout_s
            probe = self._probes[node.id] = NodeProbe(self._cluster, node, limit_s)
            try:
                self._answers[node.id] = await probe.call(SurveyedNode.here, node)
            except Failed as e:
                self._answers[node.id] = e

        head = self._cluster.own_node_id()
        while True:
            nodes = await asyncio.to_thread(self._cluster.nodes)
            nodes = sorted(nodes, key=lambda node: (node.id != head, node.name, node.address))
            asked = bad_nodes.without_excluded(self._resolved, nodes)
            new = [node for node in asked if node.id not in self._answers]
            if not new or node_facts.address_problem(asked):  # calls would only time out
                return nodes
            await asyncio.gather(*map(meet, new))

    def _judge(self, nodes: Sequence[Node], kept: Nodes) -> Survey:
        """Plan the job on the nodes that have answered, and make the checks that need only their
        answers."""
        excluded = {n.name: n for n in nodes if n.is_among(self._settings.exclude_nodes)}
        kept = {role: [name for name in on if name not in excluded] for role, on in kept.items()}
        nodes = bad_nodes.without_excluded(self._resolved, nodes)
        problem = node_facts.address_problem(nodes)
        if problem:
            return Survey(problems={"addresses": problem})
        error = self._answers[nodes[0].id]
        if isinstance(error, Failed):
            return Survey(problems={"nodes": _head_problem(error)})
        answers = [(node, self._answers[node.id]) for node in nodes]
        members = [replace(m, node=node) for node, m in answers if isinstance(m, SurveyedNode)]
        layout = ClusterLayout.of(
            self._resolved, members, kept, self._planner, list(excluded.values())
        )
        # Ray lists a node that has rebooted twice, until it notices that the first is dead.
        names, resources = {member.node.name for member in members}, {"GPU", layout.resource}
        failed = [
            (node, error)
            for node, error in answers
            if isinstance(error, Failed) and node.name not in names and resources & set(node.total)
        ]
        silent = [str(error) for _, error in failed if isinstance(error, Silent)]
        broken = first_problem((node.name, _import_problem(error)) for node, error in failed)
        problems = {
            "addresses": None,
            "nodes": Transient(silent[0]) if silent and not self._resuming else None,
            "versions": broken or node_facts.version_problem(layout.members, self._versions),
            "host names": node_facts.name_problem(layout.members),
        }
        if not self._settings.allow_unauthenticated:
            problems["Ray token"] = node_facts.authentication_problem(layout.members)
        if layout.resolved.sections.job.use_gpus:
            problems["node GPUs"] = node_facts.gpu_problem(layout.members)
        warnings = silent if self._resuming else []
        with_devices = [m for m in layout.members if m.node.total.get(layout.resource)]
        warning = node_facts.memory_monitor_warning(with_devices)
        if warning:
            warnings.append(warning)
        return Survey(layout, problems, warnings)

    async def _try_nodes(self, survey: Survey, layout: ClusterLayout) -> None:
        """Add the results of the checks that act on the nodes: writing, reading and connecting."""
        resolved, probes = layout.resolved, [self._probes[m.node.id] for m in layout.members]
        try:
            survey.problems["run folder"] = await storage.run_folder_problem(resolved, probes)
            survey.problems["model"] = await storage.model_problem(resolved, probes)
            blocked = await reachability.problem(resolved.sections, probes)
            # The ports were open for the run's earlier jobs.
            survey.problems["connections"] = blocked and transient_if(self._resuming, blocked)
            if not any(survey.problems.values()):
                survey.problems["node setup"] = await self._role_problem(survey, layout, probes)
        except Failed as e:
            survey.problems["nodes"] = Transient(e)

    async def _role_problem(
        self, survey: Survey, layout: ClusterLayout, probes: Sequence[NodeProbe]
    ) -> str | None:
        """Whether trainers, engines and weight servers can run on the nodes that have devices."""
        resolved, rollout = layout.resolved, layout.resolved.sections.rollout
        probes = [probe for probe in probes if probe.node.total.get(layout.resource)]
        problem = await self._try_gpus(survey, probes) if resolved.sections.job.use_gpus else None
        if problem:
            return problem
        needs_tools = JobPlan.of(resolved.sections).count("engine") and rollout.engine_python
        problem = (
            await ask_all(probes, host_problem, rollout.engine_python) if needs_tools else None
        )
        if problem:
            return problem
        if layout.plan is None:  # the check of the room refuses the job
            return None
        found = await weight_nodes.findings(resolved, layout.plan, probes)
        survey.warnings += texts(found, WARNING)
        return next(iter(texts(found, REFUSAL)), None)

    async def _try_gpus(self, survey: Survey, probes: Sequence[NodeProbe]) -> str | None:
        """Run the trial of the GPUs on each node, and return the first problem. A warning goes into
        `survey`."""
        sections, extra_s = self._resolved.sections, host_check.GPU_CHECK_S
        calls = (
            probe.call(host_check.gpu_findings, sections, _offered(probe.node), extra_s=extra_s)
            for probe in probes
        )
        found = list(zip(probes, await asyncio.gather(*calls), strict=True))

        def first(severity: Severity) -> str | None:
            return first_problem(
                (probe.node.name, text) for probe, own in found for text in texts(own, severity)
            )

        toolkit = first(WARNING)
        if toolkit:
            survey.warnings.append(toolkit)
        return first(REFUSAL)


async def old_gpu_problem(job: Resolved, cluster: Any) -> str | None:
    """Ask the nodes that offer GPUs now. Nodes that fail are left to the survey."""

    async def ask(node: Node) -> tuple[str, str | None]:
        probe = NodeProbe(cluster, node, ACTOR_START_S)
        try:
            problem = await probe.call(host_check.old_gpu_problem, job.sections, _offered(node))
        except Failed:
            problem = None
        finally:
            await probe.close()
        return node.name, problem

    excluded = job.sections.cluster.exclude_nodes
    nodes = sorted(await asyncio.to_thread(cluster.nodes), key=lambda node: node.name)
    asked = [node for node in nodes if _offered(node) and not node.is_among(excluded)]
    return first_problem(await asyncio.gather(*map(ask, asked)))


def _offered(node: Node) -> int:
    return int(node.total.get("GPU", 0))


def _head_problem(error: Failed) -> str:
    """Explain why the head's own probe has failed.

    Workers without a token cannot reach a driver that has one, so their actors die too.
    """
    if isinstance(error, Silent):
        return Transient(error)
    return (
        f"{error}: start Ray from the Python environment of this command, and with token "
        "authentication (RAY_AUTH_MODE=token) if this command has a token"
    )


def _import_problem(error: Failed) -> str | None:
    """For a node that lives, and has failed to answer the first call."""
    if isinstance(error, Silent):
        return None
    return (
        "Ray cannot run torchtitan_rl_ft, which may be missing or of another version "
        f"({error.__cause__}): {node_facts.SAME_INSTALL}"
    )


def described(job: Resolved, count: int, planner: Planner | None = None) -> Survey:
    """Plan a job on an imagined cluster of `count` nodes, for `check --nodes`.

    Each node, the head among them, has the visible GPUs and enough CPUs. Raises ConfigError.
    """
    if not 1 <= count <= MAX_NODES:
        raise ConfigError(f"--nodes must be from 1 to {MAX_NODES}, not {count}")
    require_extra("scipy")
    gpus = visible_gpus()
    devices = {"GPU": len(gpus), "CPU": JobPlan.of(job.sections).devices_needed}
    names = ["head", *(f"node{n}" for n in range(1, count))]
    nodes = [Node(name, name, "", devices, devices) for name in names]
    members = [SurveyedNode(node, gpus) for node in bad_nodes.without_excluded(job, nodes)]
    excluded = [node for node in nodes if node.is_among(job.sections.cluster.exclude_nodes)]
    layout = ClusterLayout.of(job, members, {}, planner, excluded)
    if layout.resource == "GPU" and not gpus:
        raise ConfigError("the job needs GPUs: add --gpus N, the number on each node")
    warnings = [*bad_nodes.warnings(job, nodes), *layout.warnings()]
    return Survey(layout, {"room": layout.room_problem()}, warnings)
