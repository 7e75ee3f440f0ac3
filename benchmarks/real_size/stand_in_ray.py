"""Replaces the module `ray_cluster` on the head. Its actors live in the process of nodes.py, and
are called through a Unix socket."""

from __future__ import annotations

import functools
import os
import pickle
from collections import Counter
from dataclasses import dataclass
from typing import Any

import aiohttp

from benchmarks.real_size.load import GPUS_PER_NODE, current

from torchtitan_rl_ft.supervisor.launchers.node_health import Node
from torchtitan_rl_ft.supervisor.launchers.place_actor import PlaceSetup

SOCKET_ENV = "REAL_SIZE_SOCKET"

_used_gpus = Counter[str]()


def node_name(index: int) -> str:
    return f"node-{index}"


def connect(address: str) -> None:
    pass


def address() -> str:
    """Empty, so that the session's reaper looks for no cluster."""
    return ""


def nodes() -> list[Node]:
    names = map(node_name, range(current().nodes))
    return [
        Node(n, n, f"127.0.1.{i}", {"GPU": GPUS_PER_NODE}, {"GPU": GPUS_PER_NODE - _used_gpus[n]})
        for i, n in enumerate(names, start=1)
    ]


@dataclass
class Actor:
    id: str
    setup: PlaceSetup | None
    """Sent with the first call, which creates the actor."""

    async def call(self, method: str, *args: Any) -> Any:
        request, self.setup = pickle.dumps((self.id, self.setup, method, args)), None
        async with _session().post("http://nodes/", data=request) as response:
            result, error = pickle.loads(await response.read())
        if error is not None:
            raise error
        return result

    def kill(self) -> None:
        pass


def create_actor(id: str, resource: str, amount: int, setup: PlaceSetup) -> Actor:
    _used_gpus[setup.identity.node] += amount
    return Actor(id, setup)


def actors(prefix: str) -> list[Actor]:
    return []


@functools.cache
def _session() -> aiohttp.ClientSession:
    connector = aiohttp.UnixConnector(os.environ[SOCKET_ENV], limit=0)
    return aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout())
