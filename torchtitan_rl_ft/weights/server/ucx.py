"""Turns `[weights]` into UCX's settings for this host."""

from __future__ import annotations

import os

from torchtitan_rl_ft.base.host import network
from torchtitan_rl_ft.config.sections.weights import WeightsSection

PROTOCOLS = "put/offload/*,put/am/bcopy,am/egr/single/bcopy*,am/egr/multi/bcopy,reconfig"
"""The UCX protocols for writes and small messages. UCX probes every enabled protocol for each new
connection, so this list cuts the time to connect from 9 ms to 2 ms."""

RAILS, MAX_RAILS = "UCX_MAX_RMA_RAILS", 64
"""Over how many connections UCX divides a write. NIXL allows two unless this variable is set."""

RAILS_PER_DEVICE = 2
"""A bonded port has a connection for each of its links."""


def devices(weights: WeightsSection) -> tuple[str, ...]:
    """`ucx_devices`, with this host's ports for "rdma". Raises OSError if it has none."""
    if weights.ucx_devices != "rdma":
        return tuple(weights.ucx_devices.split(","))
    ports = network.rdma_ports()
    if ports:
        return ports
    raise OSError(
        'weights.ucx_devices = "rdma", but this host has no active RDMA port: bring its links up, '
        f"give its container {network.DEVICE_FILES}, or remove the key to send weights by TCP"
    )


def ucx_environment(weights: WeightsSection) -> dict[str, str]:
    """The variables that UCX and NIXL read when they are imported. Raises OSError."""
    env = {
        "NIXL_LOG_LEVEL": "WARN",
        "UCX_WARN_UNUSED_ENV_VARS": "n",
        "UCX_PROTOS": PROTOCOLS,
        "UCX_TCP_CONN_NB": "y",  # else connecting to an unreachable node blocks for minutes
    }
    if weights.ucx_devices != "all":
        env["UCX_NET_DEVICES"] = named = ",".join(devices(weights))
        if ":" not in named:  # no InfiniBand device, such as mlx5_0:1
            env["UCX_MODULES"] = "^ib"
    count = len(network.rdma_ports() if weights.ucx_devices == "all" else devices(weights))
    if count > 1 and RAILS not in os.environ:
        env[RAILS] = str(min(RAILS_PER_DEVICE * count, MAX_RAILS))
    if weights.ucx_tls:
        env["UCX_TLS"] = weights.ucx_tls
    if weights.ucx_port_range:
        env["UCX_TCP_PORT_RANGE"] = weights.ucx_port_range
    return env
