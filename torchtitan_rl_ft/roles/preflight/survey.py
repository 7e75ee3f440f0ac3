"""Waits for a cluster's nodes, plans a job on them, and checks that it can run there."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.config.derived import cluster_placement
from torchtitan_rl_ft.config.derived.cluster_placement import Host, Nodes, Spread
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.session_identity import identify
from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.roles.preflight import node_facts, reachability, storage
from torchtitan_rl_ft.roles.preflight.node_facts import Member
from torchtitan_rl_ft.roles.preflight.probes import Probe, Silent, first_problem
from torchtitan_rl_ft.supervisor.launchers.base import PlaceLost
from torchtitan_rl_ft.supervisor.launchers.node_health import Node
from torchtitan_rl_ft.supervisor.launchers.ray_launcher import ACTOR_START_S
from torchtitan_rl_ft.supervisor.launchers.remote import Actor
from torchtitan_rl_ft.weights.manifest import stored_parameters
from torchtitan_rl_ft.weights.transports.node_check import NodeCheck, node_problem

POLL_S = 1.0

MORE_ROOM = (
    "add nodes, raise cluster.join_timeout_s if they are still starting, or lower rollout.engines, "
    "fault_tolerance.replica_groups or fault_tolerance.ranks_per_group"
)


@dataclass(frozen=True)
class Layout:
    """A job on the nodes that it can use."""

    resolved: Resolved
    """With `job.use_gpus` decided."""

    resource: str
    members: list[Member]
    """The head comes first."""

    kept: Nodes
    spread: Spread | None
    shortage: str | None
    """Set if some role has no room."""

    @classmethod
    def of(cls, resolved: Resolved, members: Sequence[Member], kept: Nodes) -> Layout:
        real = any(member.gpus and member.logical_gpus for member in members)
        logical = any(member.logical_gpus for member in members)
        wanted = resolved.sections.job.use_gpus
        # A job on the CPU leaves real GPUs to others. Logical ones exist only to be counted.
        resource = "GPU" if (logical and (wanted or not real)) or _needs_gpus(resolved) else "CPU"
        if wanted:
            resolved = resolved.on_nodes(with_gpus=real)
        members = [members[0], *(m for m in members[1:] if m.node.total.get(resource))]
        hosts = [
            Host(m.node.name, 0 if m.node.draining else int(m.node.free.get(resource, 0)), n == 0)
            for n, m in enumerate(members)
        ]
        spread, shortage = cluster_placement.spread(resolved.sections, hosts, kept), None
        if spread is None or spread.left_out:
            shortage = cluster_placement.shortage(resolved.sections, hosts, kept, resource)
        return cls(resolved, resource, members, kept, spread, shortage)

    def room_problem(self, *, resuming: bool = False) -> str | None:
        """A run that has started before resumes with fewer roles, down to its minimums."""
        if self.shortage is None or (resuming and self.spread is not None):
            return None
        return f"{self.shortage}: {MORE_ROOM}"

    def warnings(self) -> Iterator[str]:
        if self.spread is None:
            return
        if self.shortage is not None:
            yield f"{self.shortage}: {listed(self.spread.left_out)} will start when a node joins"
        sections = self.resolved.sections
        yield from cluster_placement.single_points_of_failure(sections, self.spread.nodes)


def _needs_gpus(resolved: Resolved) -> bool:
    """Such a job waits for nodes with GPUs instead of starting on the head's CPUs."""
    key = "fault_tolerance.process_group"
    return resolved.sections.job.use_gpus and resolved.given(key) and resolved.get(key) == "nccl"


@dataclass
class Survey:
    layout: Layout | None = None
    """None if the head does not answer."""

    problems: dict[str, str | None] = field(default_factory=dict)
    """The result of each check that ran. The causes of others come first."""

    warnings: list[str] = field(default_factory=list)

    def require(self) -> Layout:
        """Raises ConfigError with the first problem."""
        if problem := next(filter(None, self.problems.values()), None):
            raise ConfigError(problem)
        assert self.layout is not None
        return self.layout


class Surveyor:
    def __init__(self, resolved: Resolved, cluster: Any, kept: Sequence[Actor]) -> None:
        """`cluster` is the module `ray_cluster`. `kept` are the places of the job's session."""
        self._resolved, self._cluster, self._kept = resolved, cluster, kept
        self._settings = resolved.sections.cluster
        self._resuming = resolved.run_folder.resolved_config.exists()
        self._versions = node_facts.installed_versions()
        self._probes: dict[str, Probe] = {}
        self._answers: dict[str, Member | Exception] = {}

    async def run(self, wait_s: float, say: Callable[[str], None]) -> Survey:
        """Waits up to `wait_s` while nodes or devices are missing."""
        try:
            survey = await self._wait_for_nodes(wait_s, say)
            if survey.layout is not None:
                if not survey.problems["versions"]:  # or else the nodes run other checks
                    await self._try_nodes(survey, survey.layout)
                survey.problems["room"] = survey.layout.room_problem(resuming=self._resuming)
                survey.warnings += survey.layout.warnings()
            return survey
        finally:
            await asyncio.gather(*(probe.close() for probe in self._probes.values()))

    async def _wait_for_nodes(self, wait_s: float, say: Callable[[str], None]) -> Survey:
        kept, end_s, said = await self._kept_engines(), time.monotonic() + wait_s, False
        while True:
            nodes = await self._meet_nodes()
            survey, expected = self._judge(nodes, kept), self._settings.expected_nodes
            if survey.layout is None or any(survey.problems.values()):
                return survey
            absent = f"{len(nodes)} of {expected} nodes have joined" * (len(nodes) < expected)
            if not (missing := absent or survey.layout.shortage):
                return survey
            if time.monotonic() >= end_s:
                survey.warnings += [f"only {absent} (cluster.expected_nodes)"] * bool(absent)
                return survey
            if not said:
                say(f"waiting up to {wait_s:g} s for nodes (cluster.join_timeout_s): {missing}")
                said = True
            await asyncio.sleep(POLL_S)

    async def _kept_engines(self) -> Nodes:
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
        """The living nodes, head first. Each has answered or failed to."""

        async def meet(node: Node) -> None:
            limit_s = ACTOR_START_S + self._settings.node_timeout_s
            probe = self._probes[node.id] = Probe(self._cluster, node, limit_s)
            try:
                self._answers[node.id] = await probe.call(Member.here, node)
            except Exception as e:  # anything can happen in another version of this package
                self._answers[node.id] = e

        head = self._cluster.own_node_id()
        while True:
            nodes = await asyncio.to_thread(self._cluster.nodes)
            if not (new := [node for node in nodes if node.id not in self._answers]):
                return sorted(nodes, key=lambda node: (node.id != head, node.name, node.address))
            await asyncio.gather(*map(meet, new))

    def _judge(self, nodes: Sequence[Node], kept: Nodes) -> Survey:
        survey, answers = Survey(), [(node, self._answers[node.id]) for node in nodes]
        members = [replace(m, node=node) for node, m in answers if isinstance(m, Member)]
        failed = [(node, e) for node, e in answers if isinstance(e, Exception)]
        if members and members[0].node is nodes[0]:
            layout = survey.layout = Layout.of(self._resolved, members, kept)
            members, names = layout.members, {member.node.name for member in members}
            # Ray lists a node that has rebooted twice, until it notices that the first is dead.
            failed = [(node, e) for node, e in failed if node.name not in names]
            failed = [(node, e) for node, e in failed if {"GPU", layout.resource} & {*node.total}]
        silent = [str(e) for _, e in failed if isinstance(e, Silent)]
        if self._resuming and survey.layout is not None:
            survey.warnings, silent = silent, []
        broken = first_problem((n.name, _import_problem(e)) for n, e in failed)
        survey.problems = {
            "nodes": next(iter(silent), None),
            "versions": broken or node_facts.version_problem(members, self._versions),
        }
        if survey.layout is not None:
            survey.problems |= _setup_problems(survey.layout.resolved.sections, members)
        return survey

    async def _try_nodes(self, survey: Survey, layout: Layout) -> None:
        resolved, probes = layout.resolved, [self._probes[m.node.id] for m in layout.members]
        try:
            survey.problems["run folder"] = await storage.run_folder_problem(resolved, probes)
            survey.problems["model"] = await storage.model_problem(resolved, probes)
            survey.problems["connections"] = await reachability.problem(resolved.sections, probes)
            if not any(survey.problems.values()):
                survey.problems["node setup"] = await self._role_problem(layout, probes)
        except (Silent, PlaceLost) as e:
            survey.problems["nodes"] = str(e)

    async def _role_problem(self, layout: Layout, probes: Sequence[Probe]) -> str | None:
        """Whether weight servers can run on the nodes that have devices."""
        resolved = layout.resolved
        probes = [probe for probe in probes if probe.node.total.get(layout.resource)]
        parameters = stored_parameters(model_folder(resolved))
        if (check := NodeCheck.of(resolved, parameters, identify(resolved).id)) is None:
            return None
        found = await asyncio.gather(*(p.call(node_problem, check, p.node.address) for p in probes))
        return first_problem(zip((probe.node.name for probe in probes), found, strict=True))


def _setup_problems(sections: Sections, members: Sequence[Member]) -> dict[str, str | None]:
    found = {
        "host names": node_facts.name_problem(members),
        "addresses": node_facts.address_problem(members),
    }
    if not sections.cluster.allow_unauthenticated:
        found["Ray token"] = node_facts.authentication_problem(members)
    if sections.job.use_gpus:
        found["node GPUs"] = node_facts.gpu_problem(members)
    return found


def _import_problem(error: Exception) -> str | None:
    """For a node that lives, and has failed to answer the first call."""
    if isinstance(error, Silent):
        return None
    reason = str(error).strip().rpartition("\n")[2]
    return (
        f"Ray cannot run torchtitan_rl_ft, which may be missing or of another version ({reason}): "
        f"{node_facts.SAME_INSTALL}"
    )
