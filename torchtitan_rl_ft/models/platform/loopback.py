"""Keeps the servers of torch, gloo, NCCL and torchft on loopback when a job runs on one host, and
on the node's address when it runs on a cluster.

None of them asks for a credential. torch's store and torchft's manager listen on all interfaces
whatever host they are given, gloo on the address of the host name, and NCCL on the first interface
that is not loopback.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Generator
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.base.host.network import ADDRESS_ENV, interface_of, own_address
from torchtitan_rl_ft.models.platform.patching import patch

if TYPE_CHECKING:
    from torch.distributed import TCPStore

HOST_ENV = "TORCHTITAN_RL_FT_HOST"
LOOPBACK = "127.0.0.1"


def advertised_host() -> str:
    """Where other replica groups reach this rank."""
    return os.environ.get(ADDRESS_ENV) or os.environ.get(HOST_ENV, LOOPBACK)


def listen_address() -> str | None:
    """None means all interfaces, for a rank that was started by hand with an outside address."""
    on_loopback = {advertised_host(), os.environ.get("MASTER_ADDR")} <= {LOOPBACK, "localhost"}
    return own_address() if on_loopback or ADDRESS_ENV in os.environ else None


def serve_store(port: int) -> TCPStore:
    """A store server at MASTER_ADDR. Raises OSError or RuntimeError when the port is taken."""
    from torch.distributed import TCPStore  # the trainer role uses this module without torch

    address = listen_address()
    listener = socket.create_server((address, port)).detach() if address else None
    return TCPStore(
        os.environ["MASTER_ADDR"],
        port,
        is_master=True,
        wait_for_workers=False,
        multi_tenant=True,
        master_listen_fd=listener,
    )


@contextlib.contextmanager
def process_groups() -> Generator[None]:
    """Wraps training. `init_process_group` shares a store server that this process already runs
    at its port. torchrun's agent serves the store itself."""
    stores = []
    address = listen_address()
    if address:
        interface = interface_of(address) or "lo"
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
        os.environ.setdefault("NCCL_SOCKET_IFNAME", interface)
        if os.environ.get("RANK") == "0" and os.getenv("TORCHELASTIC_USE_AGENT_STORE") != "True":
            stores.append(serve_store(int(os.environ["MASTER_PORT"])))
    try:
        yield
    finally:
        stores.clear()


@contextlib.contextmanager
def manager_server() -> Generator[None]:
    """Wraps the construction of a `torchft.Manager`, which has no argument for its bind address."""
    import torchft.manager

    server, address = torchft.manager.ManagerServer, listen_address()

    def on_address(*, bind: str, **kwargs: Any) -> Any:
        return server(bind=f"{address}:{bind.rpartition(':')[2]}", **kwargs)

    if address:
        patch(torchft.manager, "ManagerServer", on_address)
    try:
        yield
    finally:
        patch(torchft.manager, "ManagerServer", server)
