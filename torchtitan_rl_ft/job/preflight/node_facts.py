"""What each node reports about itself, and the checks that need nothing else."""

from __future__ import annotations

import hashlib
import ipaddress
import os
import platform
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from importlib import metadata
from pathlib import Path

import psutil

import torchtitan_rl_ft
from torchtitan_rl_ft.base.exit_codes import Transient
from torchtitan_rl_ft.base.host.gpus import Gpu, GpuUse, memory_in_use, visible_gpus
from torchtitan_rl_ft.base.host.network import limits_locked_memory, rdma_ports
from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.job.preflight.probes import first_problem
from torchtitan_rl_ft.supervisor.launchers.node_health import Node

LIBRARIES = {
    "torch": ("torch",),
    "torchtitan": ("torchtitan",),
    "torchft": ("torchft", "torchft-nightly"),
    "sglang": ("sglang",),
    "fla-core": ("fla-core",),
    "nixl": ("nixl-cu13", "nixl-cu12", "nixl"),
}
"""The distributions that can provide each library."""

MEMORY_MONITOR_ENV = "RAY_memory_monitor_refresh_ms"
MISSING = "not installed"
SAME_INSTALL = "install the same environment on every node, and start Ray from it"


@dataclass(frozen=True)
class SurveyedNode:
    """A node and its answers."""

    node: Node
    gpus: tuple[Gpu, ...] = ()
    """Those that exist. Ray's number of GPUs is whatever `ray start` was told."""

    versions: dict[str, str] = field(default_factory=dict)
    memory_bytes: int = 0
    machine: str = ""
    """Equal where pids mean the same."""

    authenticates: bool = True
    monitors_memory: bool = False
    rdma_ports: tuple[str, ...] = ()
    gpu_use: tuple[GpuUse, ...] = ()
    limits_locked_memory: bool = False

    @classmethod
    def here(cls, node: Node) -> SurveyedNode:
        """Describe the node on which this runs. Call it in a Ray worker, which has the environment
        of its node."""
        from torchtitan_rl_ft.supervisor.launchers import ray_cluster

        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return cls(
            node,
            visible_gpus(),
            installed_versions(),
            psutil.virtual_memory().total,
            f"{boot_id} {os.readlink('/proc/self/ns/pid')}",
            ray_cluster.authenticates(),
            os.environ.get(MEMORY_MONITOR_ENV) != "0",
            rdma_ports(),
            memory_in_use(),
            limits_locked_memory(),
        )

    @property
    def logical_gpus(self) -> int:
        return int(self.node.total.get("GPU", 0))


def installed_versions() -> dict[str, str]:
    """Return the versions that must be equal on all nodes, by library."""
    own = f"{_version(['torchtitan_rl_ft'])} with sources {_source_digest()}"
    libraries = {name: _version(distributions) for name, distributions in LIBRARIES.items()}
    return {"Python": platform.python_version(), **libraries, "torchtitan_rl_ft": own}


def installed_version(distributions: Sequence[str]) -> str:
    """Return the version of the first of these distributions that is installed, or `MISSING`."""
    found = (d.version for name in distributions for d in metadata.distributions(name=name))
    return next(found, MISSING)


def _version(distributions: Sequence[str]) -> str:
    """Without a suffix such as "+cpu", because the head may have another build."""
    return installed_version(distributions).partition("+")[0]


def _source_digest() -> str:
    """Hash this package's sources, because two checkouts can differ and have the same version."""
    digest = hashlib.sha256()
    for path in sorted(Path(torchtitan_rl_ft.__file__).parent.rglob("[!.]*.py")):
        digest.update(path.read_bytes())
    return digest.hexdigest()[:8]


def version_problem(members: Sequence[SurveyedNode], own: Mapping[str, str]) -> str | None:
    """Name the nodes whose libraries differ from this command's `own`, or return None."""

    def differences(member: SurveyedNode) -> str | None:
        found = []
        for name, ours in own.items():
            theirs = member.versions.get(name, MISSING)
            if theirs != ours:
                shown = "none" if ours == MISSING else ours
                found.append(f"{name} is {theirs} (this command has {shown})")
        return f"{listed(found)}: {SAME_INSTALL}" if found else None

    return first_problem((member.node.name, differences(member)) for member in members)


def authentication_problem(members: Sequence[SurveyedNode]) -> str | None:
    """Name the nodes on which Ray asks for no token, or return None."""
    problem = (
        "Ray runs without token authentication, so anyone who reaches it can run code and read the "
        "job's secret: start Ray with RAY_AUTH_MODE=token, or set cluster.allow_unauthenticated"
    )
    return first_problem((m.node.name, problem) for m in members if not m.authenticates)


def memory_monitor_warning(members: Sequence[SurveyedNode]) -> str | None:
    """Name the nodes on which Ray's memory monitor is on, or return None.

    Ray kills actors until their own memory covers the excess. Ours are small, because the roles are
    their children.
    """
    warning = (
        "Ray's memory monitor kills every role of a node whose memory is nearly full: start Ray "
        f"with {MEMORY_MONITOR_ENV}=0"
    )
    return first_problem((m.node.name, warning) for m in members if m.monitors_memory)


def name_problem(members: Sequence[SurveyedNode]) -> str | None:
    """Find two machines with one host name, which the job could not tell apart. Several Ray nodes
    may share a machine."""
    first: dict[str, SurveyedNode] = {}
    for member in members:
        other = first.setdefault(member.node.name, member)
        if other.machine != member.machine:
            return (
                f"the nodes at {other.node.address} and {member.node.address} are different "
                f"machines with the same host name, {member.node.name}: give each its own"
            )
    return None


def address_problem(nodes: Sequence[Node]) -> str | None:
    """Name the nodes that others cannot reach, because Ray has their loopback address."""
    if all(_is_loopback(node.address) for node in nodes):  # they are on one machine
        return None
    problem = (
        "Ray has a loopback address, which other nodes cannot reach: pass the address in the "
        "cluster's network to `ray start --node-ip-address`"
    )
    return first_problem((node.name, problem) for node in nodes if _is_loopback(node.address))


def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:  # a host name
        return address == "localhost"


def gpu_problem(members: Sequence[SurveyedNode]) -> str | None:
    """Name the nodes that have fewer GPUs than Ray offers, for a job that runs on real GPUs."""
    return first_problem(
        (
            member.node.name,
            Transient(
                f"Ray offers {member.logical_gpus} GPUs but {len(member.gpus)} are visible, and "
                "the job runs on GPUs: repair the driver, or correct `ray start --num-gpus`"
            ),
        )
        for member in members
        if len(member.gpus) < member.logical_gpus
    )
