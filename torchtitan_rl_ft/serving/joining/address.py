"""The address at which a job takes workers: HOST:PORT, with an IPv6 host in brackets."""

from __future__ import annotations

import ipaddress
import re

from torchtitan_rl_ft.base.host.ports import LAST_PORT

ALL_INTERFACES = ("0.0.0.0", "::")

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
