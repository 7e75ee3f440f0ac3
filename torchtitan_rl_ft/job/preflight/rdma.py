"""Warns if weights would not use the RDMA ports of a cluster's nodes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.job.preflight.node_facts import SurveyedNode
from torchtitan_rl_ft.job.preflight.probes import first_problem

_REMEDY = (
    'set weights.ucx_devices = "rdma" if that network is private, or weights.ucx_tls = "tcp" to '
    "keep TCP"
)
_LOCK_LIMIT = (
    "locked memory is limited, and RDMA locks the weights several times for each port: start Ray "
    "after `ulimit -l unlimited`, or give its container the capability IPC_LOCK"
)


def warnings(weights: WeightsSection, nodes: Sequence[SurveyedNode]) -> Iterator[str]:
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
            f"those (cluster.exclude_nodes) and {_REMEDY}"
        )
    else:
        yield f"{text} the nodes have RDMA devices: {_REMEDY}"


def _uses_rdma(weights: WeightsSection, member: SurveyedNode) -> bool:
    named = set(weights.ucx_devices.split(","))
    return any(named & {"all", "rdma", port} for port in member.rdma_ports)
