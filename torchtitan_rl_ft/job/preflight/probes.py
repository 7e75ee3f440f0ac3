"""One actor on each node, which holds no devices and lasts as long as the checks."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

from torchtitan_rl_ft.base.exit_codes import is_transient, like
from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.supervisor.launchers.base import PlaceLost
from torchtitan_rl_ft.supervisor.launchers.node_health import Node
from torchtitan_rl_ft.supervisor.launchers.place_actor import Identity, PlaceSetup

CLOSE_TIMEOUT_S = 2.0


class Failed(Exception):
    """A call on a node has failed. The message is for the user."""


class Silent(Failed):
    """The node did not answer in time."""


class NodeProbe:
    """Runs the functions of the checks on one node, each with a time limit."""

    def __init__(self, cluster: Any, node: Node, limit_s: float) -> None:
        """`cluster` is the module `ray_cluster`. `limit_s` bounds each call."""
        self.node, self._limit_s, self._answers = node, limit_s, False
        setup = PlaceSetup(Identity("preflight", node.name, node.id, node.address), None, {})
        self._actor = cluster.create_actor(f"preflight/{secrets.token_hex(8)}", "CPU", 0, setup)

    async def call(self, function: Callable[..., Any], *args: Any, extra_s: float = 0.0) -> Any:
        """Like `Place.call`. A slow function gets `extra_s` more. Raises Failed."""
        self._answers, limit_s = False, self._limit_s + extra_s
        try:
            result = await asyncio.wait_for(self._actor.call("call", function, *args), limit_s)
        except TimeoutError:
            raise Silent(
                f"node {self.node.name} ({self.node.address}) did not answer within "
                f"{limit_s:g} s: check the host and its storage, open Ray's worker ports "
                "between it and the head, or remove it from the cluster"
            ) from None
        except Exception as e:  # anything can happen in another version of this package
            raise Failed(f"node {self.node.name} failed during the checks: {e}") from e
        self._answers = True
        return result

    async def close(self) -> None:
        """End the actor. One whose last call has failed is killed without being asked."""
        if self._answers:
            with contextlib.suppress(PlaceLost, TimeoutError):
                await asyncio.wait_for(self._actor.call("close"), CLOSE_TIMEOUT_S)
        self._actor.kill()


def first_problem(found: Iterable[tuple[str, str | None]]) -> str | None:
    """The first of the nodes' problems, with the names of all nodes that have it. A transient
    one comes last, because a restart would meet the others again."""
    nodes = defaultdict(list)
    for name, problem in found:
        if problem is not None:
            nodes[problem].append(name)
    if not nodes:
        return None
    problem = min(nodes, key=is_transient)
    where = "nodes" if len(nodes[problem]) > 1 else "node"
    return like(problem, f"on {where} {listed(nodes[problem])}, {problem}")


async def ask_all(
    probes: Iterable[NodeProbe], function: Callable[..., Any], *args: Any
) -> str | None:
    """The first problem that `function` returns on any node."""

    async def ask(probe: NodeProbe) -> tuple[str, str | None]:
        return probe.node.name, await probe.call(function, *args)

    return first_problem(await asyncio.gather(*map(ask, probes)))
