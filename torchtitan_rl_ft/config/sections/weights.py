"""`[weights]`: the weight servers, which bring policy versions from trainers to engines."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from torchtitan_rl_ft.config.markers import (
    GROWS_WITH_MODEL,
    OPERATIONAL,
    OUTPUT_PATH,
    Automatic,
    Computed,
    Condition,
    Unlisted,
    Unused,
    every_key,
    when,
)

_STALL = "weights.stall_timeout_s"
_OUTLASTS_STALLS = Automatic(
    Computed("twelve stalls", lambda job: 12.0 * job.get(_STALL)),
    Condition(_STALL, "a longer stall_timeout_s", lambda job: job.get(_STALL) > 5),
    _STALL,
)


@every_key(OPERATIONAL, Unused(when("rollout.weight_transport", "disk")))
@dataclass(kw_only=True, slots=True)
class WeightsSection:
    holders: int = 1
    """Number of weight servers on one host, which keep policy versions in shared memory. More than
    one are for tests and benchmarks. Engine n loads from server n mod holders. On a
    cluster each node has one."""

    host: str = "127.0.0.1"
    """Address on which the weight servers of one host listen for HTTP requests. On a cluster each
    uses its node's address."""

    ucx_devices: str = ""
    """If empty, weight servers send each other only the changed weights, by TCP. Otherwise they
    send whole versions with NIXL, over these devices (UCX_NET_DEVICES): "rdma" for all active RDMA
    ports of each node, names such as "mlx5_0:1" or "eth0" separated by commas, or "all". On a
    cluster, "lo" stands for the interface that has the node's address. UCX has no authentication,
    so name only private networks."""

    ucx_tls: str = ""
    """Transports that UCX may use (UCX_TLS), such as "tcp". If empty UCX chooses, and on one host
    copies directly between processes."""

    ucx_port_range: Annotated[str, Unused(when("weights.ucx_devices", ""))] = "46000-46999"
    """TCP ports on which UCX listens (UCX_TCP_PORT_RANGE). Empty means any."""

    memory_folder: Annotated[str, OUTPUT_PATH] = "/dev/shm"
    """A tmpfs in which each weight server keeps two versions. Huge pages make it faster; see
    `torchtitan doctor`."""

    piece_mb: Annotated[int, Unlisted()] = 32
    """Size in MB of the largest single write with NIXL. On a slow link, writes shrink
    to one checksummed chunk of up to 4 MB. Chunks that arrived intact are kept when a transfer
    fails."""

    stall_timeout_s: float = 5.0
    """A transfer fails if nothing arrives for this long. Another weight server is then asked.
    Registering memory for RDMA does not count."""

    fetch_timeout_s: Annotated[float, GROWS_WITH_MODEL, _OUTLASTS_STALLS, Unlisted()] = 60.0
    """Time limit of one transfer with NIXL, after both servers have registered their memory.
    Without NIXL, a sender then also serves the next receiver, and it drops one that has taken
    nothing for this long."""

    @property
    def uses_nixl(self) -> bool:
        """Whether weight servers send whole versions with NIXL, instead of patches by HTTP."""
        return bool(self.ucx_devices)

    @property
    def allows_rdma(self) -> bool:
        """Whether UCX may use RDMA. It names such a device with a port, as in mlx5_0:1."""
        named = self.ucx_devices in ("all", "rdma") or ":" in self.ucx_devices
        return named and not self.tls_excludes_rdma

    @property
    def tls_excludes_rdma(self) -> bool:
        """Whether `ucx_tls` leaves UCX no RDMA transport."""
        names = {name.partition("_")[0] for name in self.ucx_tls.removeprefix("^").split(",")}
        if self.ucx_tls.startswith("^"):
            return "ib" in names
        return names.isdisjoint({"", "all", "ib", "rc", "dc", "ud", "srd"})

    @property
    def ucx_ports(self) -> range:
        """The ports of `ucx_port_range`. There are none if UCX takes any, or is not used."""
        first, _, last = self.ucx_port_range.partition("-")
        return range(int(first), int(last) + 1) if first and self.uses_nixl else range(0)
