"""An address at which other machines reach a job: HOST:PORT, with an IPv6 host in brackets."""

from __future__ import annotations

import asyncio
import ipaddress
import re
import socket

from torchtitan_rl_ft.base.host.ports import LAST_PORT

ALL_INTERFACES = ("0.0.0.0", "::")
ACCEPT_RETRY_S = 0.1

_ADDRESS = re.compile(r"(?:([\w.-]+)|\[([\da-fA-F:.]+)\]):(\d+)", re.ASCII)


def host_and_port(address: str) -> tuple[str, int]:
    """The host comes without brackets. Raises ValueError."""
    found = _ADDRESS.fullmatch(address)
    if found is None or not 0 < int(found[3]) <= LAST_PORT:
        raise ValueError(f"{address!r} is not HOST:PORT")
    return found[1] or str(ipaddress.IPv6Address(found[2])), int(found[3])


def is_address(address: str) -> bool:
    try:
        host_and_port(address)
    except ValueError:
        return False
    return True


def public_address(address: str) -> str:
    """Where others reach a listener at `address`. This host's name stands for all interfaces."""
    host, port = host_and_port(address)
    return f"{socket.gethostname()}:{port}" if host in ALL_INTERFACES else address


def listen(address: str, *, shared: bool = False) -> socket.socket:
    """Open HOST:PORT. `[::]` also takes IPv4, and a name with both kinds of address takes only
    that. With `shared`, this user's other such listeners may have the port. Raises OSError."""
    host, port = host_and_port(address)
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    family, *_, own = min(found, key=lambda each: each[0] != socket.AF_INET)
    both = host == "::" and socket.has_dualstack_ipv6()
    listening = socket.create_server(
        own, family=family, backlog=socket.SOMAXCONN, reuse_port=shared, dualstack_ipv6=both
    )
    listening.setblocking(False)
    return listening


async def accept(listening: socket.socket) -> socket.socket:
    """The next connection. It waits out errors, such as a lack of file descriptors."""
    while True:
        try:
            return (await asyncio.get_running_loop().sock_accept(listening))[0]
        except OSError:
            await asyncio.sleep(ACCEPT_RETRY_S)
