"""Decides which devices of a cluster a job takes, and plans it on them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import msgspec

from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.config.planning import cluster_placement
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.planning.job_plan import Host, JobPlan, Nodes, layout_hint
from torchtitan_rl_ft.config.planning.layout.choices import recorded_layout
from torchtitan_rl_ft.config.planning.step_time import transfer_rounds
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.job.preflight import bad_nodes
from torchtitan_rl_ft.job.preflight.auto_layout import Chosen, Planner
from torchtitan_rl_ft.job.preflight.node_facts import SurveyedNode
from torchtitan_rl_ft.job.preflight.probes import first_problem
from torchtitan_rl_ft.job.preflight.rules.cluster import spanning_problem
from torchtitan_rl_ft.supervisor.launchers.node_health import Node

_BUSY = "draining, or held by other jobs or sessions"
MORE_ROOM = (
    "add nodes or wait longer for them (cluster.join_timeout_s), or lower rollout.engines, "
    "fault_tolerance.replica_groups or fault_tolerance.ranks_per_group"
)


_RDMA_REMEDY = (
    'set weights.ucx_devices = "rdma" if that network is private, or weights.ucx_tls = "tcp" to '
    "keep TCP"
)
_LOCK_LIMIT = (
    "locked memory is limited, and RDMA locks the weights several times for each port: start Ray "
    "after `ulimit -l unlimited`, or give its container the capability IPC_LOCK"
)


@dataclass(frozen=True)
class ClusterLayout:
    """A job on the nodes that it can use."""

    resolved: Resolved
    """With `job.use_gpus` decided."""

    resource: str
    members: list[SurveyedNode]
    """The head comes first."""

    plan: JobPlan | None
    """None if not even the job's minimums fit."""

    shortage: str | None
    """Set if some role has no room."""

    chosen: Chosen | None = None
    """The planner's answer, for an automatic layout."""

    @classmethod
    def of(
        cls,
        resolved: Resolved,
        members: Sequence[SurveyedNode],
        kept: Nodes,
        planner: Planner | None = None,
        excluded: Sequence[Node] = (),
    ) -> ClusterLayout:
        """Decide whether the job takes GPUs or CPUs, and place its roles on the nodes that have
        them.

        Args:
            members: The nodes that have answered, head first.
            kept: The nodes of a kept session's engines, by role.
            planner: Chooses the layout, if that is automatic.
            excluded: The nodes in `cluster.exclude_nodes`.
        """
        real = any(member.gpus and member.logical_gpus for member in members)
        logical = any(member.logical_gpus for member in members)
        wanted = resolved.sections.job.use_gpus
        # Without any of the cluster's GPUs, such a job must not fall back on CPUs.
        logical |= wanted and any(node.total.get("GPU") for node in excluded)
        # A job on the CPU leaves real GPUs to others. Logical ones exist only to be counted.
        resource = "GPU" if (logical and (wanted or not real)) or _needs_gpus(resolved) else "CPU"
        if wanted:
            resolved = resolved.on_nodes(with_gpus=real)
        members = [members[0], *(m for m in members[1:] if m.node.total.get(resource))]
        avoided = {name: s.severity for name, s in bad_nodes.avoided(resolved).items()}
        hosts = [
            Host(
                m.node.name,
                0 if m.node.draining else int(m.node.free.get(resource, 0)),
                head=n == 0,
                gpus=m.gpus if resolved.sections.job.use_gpus else (),
                memory_bytes=m.memory_bytes,
                avoided=avoided.get(m.node.name, 0),
            )
            for n, m in enumerate(members)
        ]
        total = sum(member.node.total.get(resource, 0) for member in members)
        busy = 0 if kept else total - sum(host.free for host in hosts)
        chosen = planner.on_cluster(resolved, hosts, kept) if planner else None
        if chosen:
            if not chosen.fits:
                if busy > 0:
                    text = f"{busy:g} of {total:g} GPUs are {_BUSY}, and {chosen.text}"
                    chosen = replace(chosen, text=text)
                return cls(resolved, resource, members, None, chosen.text, chosen)
            resolved = chosen.job
        roles = JobPlan.of(resolved.sections)
        plan, shortage = cluster_placement.spread(roles, hosts, kept), None
        if plan is None or plan.left_out:
            shortage = cluster_placement.shortage(roles, hosts, kept, resource)
            if busy > 0:
                shortage += f"; the rest is {_BUSY}"
        return cls(resolved, resource, members, plan, shortage, chosen)

    def room_problem(self, *, resuming: bool = False) -> str | None:
        """Say why the job does not fit, or return None. A run that is `resuming` may start with
        fewer roles, down to its minimums."""
        excluded = self.resolved.sections.cluster.exclude_nodes
        without = f"without {listed(excluded)} (cluster.exclude_nodes), " if excluded else ""
        if self.chosen and not self.chosen.fits:
            return without + self.chosen.text
        if self.plan is None or (self.shortage and not resuming):
            hint = (
                layout_hint(self.resolved.sections) if self.resolved.sections.job.use_gpus else ""
            )
            return f"{without}{self.shortage}: {MORE_ROOM}{hint}"
        return spanning_problem(self.resolved, self.plan.trainers.nodes)

    def warnings(self) -> Iterator[str]:
        """Yield what is wrong with a plan that can start: roles left out, single points of failure
        and slow links."""
        if self.plan is None:
            return
        if self.shortage is not None:
            yield f"{self.shortage}: {listed(self.plan.left_out)} will start when a node joins"
        yield from cluster_placement.single_points_of_failure(self.plan)
        if self.plan.publishes_to_memory and transfer_rounds(self.plan.nodes):
            with_devices = [m for m in self.members if m.node.total.get(self.resource)]
            yield from _rdma_warnings(self.resolved.sections.weights, with_devices)
        yield from self._shrunk(self.plan)

    def _shrunk(self, plan: JobPlan) -> Iterator[str]:
        """Warn if a run resumes on fewer GPUs than it had. An automatic layout fits the nodes that
        have joined, so it misses none of them."""
        if self.chosen is None or not self.resolved.sections.job.use_gpus:
            return
        before = JobPlan.of(recorded_layout(self.resolved).sections).devices_needed
        if plan.devices_needed < before:
            yield (
                f"the run had {before} GPUs and resumes on {plan.devices_needed}. It will not grow "
                "when nodes join: to wait for them, set cluster.expected_nodes and start it again"
            )


def _needs_gpus(resolved: Resolved) -> bool:
    """Whether the job must wait for nodes with GPUs, instead of starting on the head's CPUs."""
    key = "fault_tolerance.process_group"
    try:
        had_gpus = ClusterPlan.read(resolved.run_folder).resource == "GPU"
    except (OSError, msgspec.DecodeError):
        had_gpus = False
    nccl = resolved.given(key) and resolved.get(key) == "nccl"
    return resolved.sections.job.use_gpus and (
        nccl or had_gpus or resolved.sections.cluster.autoscale
    )


def _rdma_warnings(weights: WeightsSection, nodes: Sequence[SurveyedNode]) -> Iterator[str]:
    """Warn of weights that cross nodes by TCP although RDMA is there, and of a limit on locked
    memory.

    Call this for a job whose weights cross nodes. `nodes` are those that may get a weight server.
    """
    if weights.tls_excludes_rdma:  # the user has chosen TCP
        return
    using = [m for m in nodes if _uses_rdma(weights, m)]
    text = first_problem((m.node.name, _LOCK_LIMIT) for m in using if m.limits_locked_memory)
    if text:
        yield text
    lacking = [m.node.name for m in nodes if not m.rdma_ports]
    # With "rdma", the check of each node refuses one that lacks ports.
    if weights.ucx_devices == "rdma" or len(using) == len(nodes) or len(nodes) - len(lacking) < 2:
        return
    text = f"{'some ' if using else ''}weights cross nodes by TCP, although"
    if lacking:
        yield (
            f"{text} all nodes but {listed(lacking)} have active RDMA ports: repair or exclude "
            f"those (cluster.exclude_nodes) and {_RDMA_REMEDY}"
        )
    else:
        yield f"{text} the nodes have RDMA devices: {_RDMA_REMEDY}"


def _uses_rdma(weights: WeightsSection, member: SurveyedNode) -> bool:
    named = set(weights.ucx_devices.split(","))
    return any(named & {"all", "rdma", port} for port in member.rdma_ports)
