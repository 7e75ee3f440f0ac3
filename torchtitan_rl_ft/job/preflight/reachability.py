"""Checks that nodes reach one another at one port of each range that a job uses."""

from __future__ import annotations

import asyncio
import errno
import os
import random
from collections.abc import Sequence
from dataclasses import dataclass

from torchtitan_rl_ft.base.exit_codes import transient_if
from torchtitan_rl_ft.base.host.ports import LOCAL_PORTS, LOWEST_PORT, PORT_TRIES
from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.job.preflight.probes import NodeProbe, first_problem

NEIGHBORS = 8
"""The number of other nodes to which each one connects, beside the head."""

CONNECT_TIMEOUT_S = 5.0
LISTEN_S = 120.0


@dataclass(frozen=True)
class PortListener:
    """A port at which a node answers during the check."""

    node_id: str
    address: str
    port: int
    ports: str
    """The range for which it stands."""


def targets(count: int, source: int) -> list[int]:
    """The nodes to which node `source` of `count` connects. Node 0 is the head."""
    if source == 0:
        return list(range(1, count))
    following = [(source - 1 + n) % (count - 1) + 1 for n in range(1, count - 1)]
    return [0, *following[:NEIGHBORS]]


async def problem(sections: Sections, probes: Sequence[NodeProbe]) -> str | None:
    """Have each node listen and its neighbors connect, and name the blocked pairs and ports.

    The head's probe comes first. Returns None if all connections work.
    """
    if len(probes) < 2:
        return None
    ucx = range(0) if sections.rollout.weight_transport == "disk" else sections.weights.ucx_ports
    listeners = await asyncio.gather(
        *(p.call(listen, p.node.id, p.node.address, ucx) for p in probes)
    )
    failed = zip((probe.node.name for probe in probes), listeners, strict=True)
    found = first_problem((name, why) for name, why in failed if isinstance(why, str))
    if found:
        return found
    names = {probe.node.id: probe.node.name for probe in probes}

    async def failures(source: int) -> list[tuple[str, PortListener, str]]:
        wanted = [each for n in targets(len(probes), source) for each in listeners[n]]
        errors = await probes[source].call(connect_all, wanted)
        name = probes[source].node.name
        return [(name, each, error) for each, error in zip(wanted, errors, strict=True) if error]

    blocked = [f for own in await asyncio.gather(*map(failures, range(len(probes)))) for f in own]
    if not blocked:
        return None
    source, target, error = blocked[0]
    ranges = list(dict.fromkeys(listener.ports for _, listener, _ in blocked))
    pairs = list(dict.fromkeys(f"{name} to {names[each.node_id]}" for name, each, _ in blocked))
    also = f"; also blocked: {listed(pairs[1:])}" if pairs[1:] else ""
    return (
        f"node {source} cannot connect to node {names[target.node_id]} at {target.address}:"
        f"{target.port} ({error}{also}): allow TCP between all nodes on ports {listed(ranges)}"
    )


async def listen(node_id: str, address: str, ucx: range) -> list[PortListener] | str:
    """Answer connections with `node_id` for a while. Returns a problem if that is impossible."""

    def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(node_id.encode())
        writer.close()

    first, last = map(int, LOCAL_PORTS.read_text().split())
    ranges = {range(LOWEST_PORT, first): "", range(first, last + 1): ""}
    listeners = []
    for ports, key in (ranges | {ucx: " (weights.ucx_port_range)"}).items():
        text, error = f"{ports.start}-{ports.stop - 1}{key}", None
        # UCX's range may lie within another, and must not be blamed for that one.
        candidates = [port for port in ports if key or port not in ucx]
        for port in random.sample(candidates, min(len(candidates), PORT_TRIES)):
            try:
                server = await asyncio.start_server(answer, address, port)
            except OSError as e:
                error = _reason(e)
                continue
            asyncio.get_running_loop().call_later(LISTEN_S, server.close)
            listeners.append(PortListener(node_id, address, port, text))
            break
        else:
            if error:
                return transient_if(
                    error == os.strerror(errno.EADDRINUSE),
                    f"nothing can listen at {address} on ports {text} ({error}): free the ports, "
                    "or correct `ray start --node-ip-address`",
                )
    return listeners


async def connect_all(listeners: Sequence[PortListener]) -> list[str | None]:
    """For each listener, why it cannot be reached, or None."""
    return await asyncio.gather(*map(_connect, listeners))


async def _connect(listener: PortListener) -> str | None:
    """Return why a listener cannot be reached, or None. It must answer with its node's id."""
    expected = listener.node_id.encode()
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(listener.address, listener.port)
            try:
                answer = await reader.readexactly(len(expected))
            except asyncio.IncompleteReadError:
                answer = b""
            finally:
                writer.close()
    except TimeoutError:
        return f"no answer within {CONNECT_TIMEOUT_S:g} s"
    except OSError as e:
        return _reason(e)
    return None if answer == expected else "another program answered"


def _reason(error: OSError) -> str:
    """asyncio's own messages repeat the address."""
    return os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
