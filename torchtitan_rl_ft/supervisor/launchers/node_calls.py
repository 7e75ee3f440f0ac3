"""Runs functions on the nodes of a job, for tools that have no place there."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from torchtitan_rl_ft.config.sections.cluster import ClusterSection
from torchtitan_rl_ft.supervisor.launchers.base import PlaceLost
from torchtitan_rl_ft.supervisor.launchers.node_health import Node

CALL_S = 10.0
"""For Ray to start a worker and for the function to run, on top of `cluster.node_timeout_s`."""


class Ray(Protocol):
    """What the calls need from `ray_cluster`."""

    def nodes(self) -> list[Node]: ...

    async def run_on(self, node: Node, function: Callable[..., Any], *args: Any) -> Any: ...


class NodeCalls:
    """Without `ray`, it reaches only this host."""

    def __init__(self, ray: Ray | None = None, timeout_s: float = CALL_S) -> None:
        self._ray, self._timeout_s = ray, timeout_s

    @classmethod
    def of(cls, cluster: ClusterSection) -> NodeCalls:
        """Call it from the main thread. Raises ConnectionError."""
        if not cluster.on_ray:
            return cls()
        from torchtitan_rl_ft.supervisor.launchers import ray_cluster

        ray_cluster.connect(cluster.address)
        return cls(ray_cluster, CALL_S + cluster.node_timeout_s)

    def call[T](self, name: str, function: Callable[..., T], *args: Any) -> T:
        """Run `function` on the named node, or here if the name is empty. Blocks, so it must not be
        called in an event loop. Raises PlaceLost, and what `function` raises."""
        if not name:
            return function(*args)
        if self._ray is None or not (named := [n for n in self._ray.nodes() if n.name == name]):
            raise PlaceLost(f"node {name} is not in the cluster")
        running = self._ray.run_on(named[0], function, *args)
        try:
            return asyncio.run(asyncio.wait_for(running, self._timeout_s))
        except TimeoutError:
            raise PlaceLost(f"node {name} did not answer within {self._timeout_s:g} s") from None
