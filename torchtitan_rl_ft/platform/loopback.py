"""Keeps the servers of torch, gloo, NCCL and torchft on loopback when a job runs on one host.

None of them asks for a credential. torch's store and torchft's manager listen on all interfaces
whatever host they are given, gloo on the address of the host name, and NCCL on the first interface
that is not loopback.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Generator
from typing import Any

import torch.distributed as dist

HOST_ENV = "TORCHTITAN_RL_FT_HOST"
LOOPBACK = "127.0.0.1"


def advertised_host() -> str:
    """Where other replica groups reach this rank."""
    return os.environ.get(HOST_ENV, LOOPBACK)


def on_one_host() -> bool:
    """Whether both its own group and the other groups reach this rank through loopback."""
    return {advertised_host(), os.environ.get("MASTER_ADDR")} <= {LOOPBACK, "localhost"}


def serve_store(port: int) -> dist.TCPStore:
    """A store server at MASTER_ADDR. Raises OSError or RuntimeError when the port is taken."""
    listener = socket.create_server((LOOPBACK, port)).detach() if on_one_host() else None
    return dist.TCPStore(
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
    if on_one_host():
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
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

    server = torchft.manager.ManagerServer

    def on_loopback(*, bind: str, **kwargs: Any) -> Any:
        return server(bind=f"{LOOPBACK}:{bind.rpartition(':')[2]}", **kwargs)

    if on_one_host():
        torchft.manager.ManagerServer = on_loopback  # type: ignore[assignment]
    try:
        yield
    finally:
        torchft.manager.ManagerServer = server
