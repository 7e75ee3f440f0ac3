"""The launcher that runs processes on the nodes of a Ray cluster.

Each place is one Ray actor, which holds the place's devices. This launcher only chooses the node,
so that roles of one kind spread and avoid nodes that are silent, draining, excluded or faulty.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Protocol

from torchtitan_rl_ft.base.concurrency.tasks import in_background
from torchtitan_rl_ft.base.events.processes import role_of
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.supervisor.launchers.base import (
    Needs,
    NoRoom,
    Place,
    PlaceLost,
    Process,
    ProcessSpec,
)
from torchtitan_rl_ft.supervisor.launchers.file_sync import PlaceSync, RunSync
from torchtitan_rl_ft.supervisor.launchers.health_command import health_problem
from torchtitan_rl_ft.supervisor.launchers.node_health import Node, NodeHealth
from torchtitan_rl_ft.supervisor.launchers.node_record import Standing
from torchtitan_rl_ft.supervisor.launchers.place_actor import Identity, PlaceSetup
from torchtitan_rl_ft.supervisor.launchers.remote import Actor, RemotePlace, discard

ACTOR_START_S = 30.0
"""How long Ray may take to start an actor, on top of `cluster.node_timeout_s`."""

NODES_INTERVAL_S = 1.0

REFRESH_LIMIT_S = 5.0
"""How long a start waits for the record of the nodes, if the storage stalls."""


class Ray(Protocol):
    """What the launcher needs from `ray_cluster`."""

    def nodes(self) -> list[Node]: ...

    def create_actor(self, id: str, resource: str, amount: int, setup: PlaceSetup) -> Actor: ...

    def actors(self, prefix: str) -> list[Actor]: ...


class RayLauncher:
    """Create it in the event loop."""

    def __init__(
        self,
        ray: Ray,
        plan: ClusterPlan,
        owner: str,
        node_timeout_s: float,
        *,
        keep_s: float | None = None,
        sync: RunSync | None = None,
        health: NodeHealth | None = None,
    ) -> None:
        """Places end with this process, unless `keep_s` is set: they then wait that long for
        another launcher of the same `owner`. `sync` is for trainers."""
        self._ray, self._plan, self._prefix = ray, plan, f"{owner}/"
        self._planned = dict(plan.nodes)  # for first starts; later ones spread by what runs
        self._timeout_s, self._keep_s, self._sync = node_timeout_s, keep_s, sync
        self._health = health or NodeHealth()
        self._running: dict[str, tuple[Sequence[Place], Needs]] = {}
        self._places: dict[str, RemotePlace] = {}
        self._met: set[str] = set()  # also the actors that were released or lost
        self._holding: dict[str, Identity] = {}  # the actors that have devices
        self._ceded_until_s: dict[str, float] = {}
        self._left_s = float("-inf")  # when a role last left an avoided node
        self._see(ray.nodes())
        in_background(self._watch_nodes())
        in_background(self._watch_verdicts())

    def follow(self, folder: RunFolder) -> None:
        """Use the plan and the record of a job that has taken over the session. Raises OSError."""
        self._plan = ClusterPlan.read(folder)
        self._planned = dict(self._plan.nodes)
        self._health.follow(folder)
        self._see(self._nodes)

    async def reserve(self, needs: Needs) -> list[Place]:
        nodes, places, problems = self._with_room(needs), [], []
        planned = self._planned.get(needs.role, [])
        try:
            while len(places) < needs.nodes:
                ranked = self._health.ranked(nodes, planned, self._costs(needs), self._plan.avoided)
                if len(places) + len(ranked) < needs.nodes:
                    raise NoRoom(self._no_room(needs, problems))
                if self._health.standing(ranked[0].name).severity and self._lags(needs):
                    raise NoRoom(_wanted(needs, self._plan.resource))
                nodes.remove(ranked[0])
                with contextlib.suppress(PlaceLost):  # somebody else was faster, or it is gone
                    places.append(await self._create(ranked[0], needs))
                    problem = await self._check(places[-1], needs)
                    if problem:
                        problems.append((ranked[0].name, problem))
                        await self.release([places.pop()])
        except BaseException:
            await self.release(places)
            raise
        self._planned.pop(needs.role, None)
        return places

    async def may_reuse(self, places: Sequence[Place], needs: Needs) -> bool:
        if needs.on is not None:  # there is no other node to go to
            return not any(place.lost for place in places)
        await self._refresh()
        if self._alternative(places, needs) < self._standing(places):
            self._planned.pop(needs.role, None)
            self._left_s = time.monotonic()
            return False
        if any(place.lost or place.draining.is_set() for place in places):
            return False
        return not any(await asyncio.gather(*(self._check(place, needs) for place in places)))

    def assign(self, places: Sequence[Place], needs: Needs) -> None:
        # A promoted standby has handed its places on.
        self._running = {role: r for role, r in self._running.items() if r[0] != places}
        self._running[needs.role] = places, needs
        self._health.started(needs.role, [place.node for place in places])

    def has_better(self, places: Sequence[Place], needs: Needs) -> bool:
        return self._alternative(places, needs).severity < self._standing(places).severity

    def free_devices(self, role: str = "") -> dict[str, int]:
        """By name, for each node on which `role` may start, best first. Lags by about a second."""
        nodes = [n for n in self._nodes if self._plan.allows(role, n.id)]
        nodes = [n for n in nodes if not self._health.failed_check(n.name)]
        ranked = self._health.ranked(nodes, (), self._load())
        return {n.name: int(n.free.get(self._plan.resource, 0)) for n in ranked}

    def cede(self, nodes: Iterable[str], duration_s: float) -> None:
        """Leave the free devices of the named nodes to other launchers for a while."""
        self._ceded_until_s |= dict.fromkeys(nodes, time.monotonic() + duration_s)

    async def kept(self) -> list[Place]:
        actors = await asyncio.to_thread(self._ray.actors, self._prefix)

        async def adopt(actor: Actor) -> None:
            with contextlib.suppress(PlaceLost):
                self._holding[actor.id] = (await self._open(actor, "", self._timeout_s)).identity

        await asyncio.gather(*(adopt(a) for a in actors if a.id not in self._met))
        return list(self._places.values())

    async def release(self, places: Iterable[Place]) -> None:
        """Continues if the caller is cancelled, because nobody else would free the devices."""

        async def close(place: RemotePlace) -> None:
            self._holding.pop(place.id, None)
            await place.close()
            self._places.pop(place.id, None)

        await asyncio.shield(asyncio.gather(*(in_background(close(_remote(p))) for p in places)))

    async def start(self, place: Place, spec: ProcessSpec) -> Process:
        return await _remote(place).start(spec)

    async def find(
        self,
        target: ProcessId,
        log: Path,
        members: Iterable[ProcessId] = (),
        place: Place | None = None,
    ) -> Process:
        return await _remote(place).find(target, log)

    def _with_room(self, needs: Needs) -> list[Node]:
        nodes = [n for n in self._nodes if needs.on in (None, n.name)]
        nodes = [n for n in nodes if self._plan.allows(needs.role, n.id)]
        nodes = [n for n in nodes if self._room(n) >= needs.devices]
        if needs.devices:
            nodes = [n for n in nodes if self._ceded_until_s.get(n.name, 0) <= time.monotonic()]
            nodes = [n for n in nodes if not self._health.failed_check(n.name)]
        return nodes

    def _room(self, node: Node) -> int:
        """The devices that a role can get on the node."""
        return int(node.free.get(self._plan.resource, 0))

    def _load(self) -> Counter[str]:
        return Counter(identity.node_id for identity in self._holding.values())

    def _costs(self, needs: Needs) -> Mapping[str, int]:
        """By node id. Among equally healthy nodes, a role without a plan takes the cheapest."""
        return self._load()

    def _shared_devices(self, node: Node, needs: Needs) -> tuple[str, ...]:
        """The devices that a new place uses without holding them. Raises PlaceLost."""
        return ()

    def _lags(self, needs: Needs) -> bool:
        """A role that spans nodes gives up its good ones too, which take a moment to look free."""
        return needs.nodes > 1 and time.monotonic() - self._left_s < 3 * NODES_INTERVAL_S

    def _no_room(self, needs: Needs, problems: Sequence[tuple[str, str]]) -> str:
        failed = {n.name: p for n in self._nodes if (p := self._health.failed_check(n.name))}
        failed |= dict(problems)
        text = _wanted(needs, self._plan.resource)
        if self._plan.excluded:
            text += " outside cluster.exclude_nodes"
        if failed and needs.devices:
            name = min(failed)
            text += f", except {len(failed)} unhealthy; on {name}, {failed[name]}"
        return text

    def _standing(self, places: Sequence[Place]) -> Standing:
        return max((self._health.standing(place.node) for place in places), default=Standing())

    def _alternative(self, places: Sequence[Place], needs: Needs) -> Standing:
        """The standing of the worst node that the role would get if it gave up `places`."""
        others = self._health.ranked(self._with_room(needs), (), {})
        names = {*(node.name for node in others), *(place.node for place in places)}
        return max(sorted(map(self._health.standing, names))[: needs.nodes], default=Standing())

    async def _check(self, place: Place, needs: Needs) -> str:
        """Run the health command for a role with devices. Returns what is wrong, if anything."""
        argv, timeout_s = self._plan.health_command, self._plan.health_timeout_s
        if not (argv and needs.devices):
            return ""
        try:
            problem = await place.call(health_problem, argv, timeout_s, place.node, needs.role)
        except PlaceLost as e:
            return str(e)
        self._health.checked(place.node, needs.role, problem)
        await self._refresh()
        return problem

    async def _refresh(self) -> None:
        await asyncio.wait([in_background(self._health.refresh())], timeout=REFRESH_LIMIT_S)

    async def _create(self, node: Node, needs: Needs) -> RemotePlace:
        id, resource = f"{self._prefix}{needs.role}/{secrets.token_hex(4)}", self._plan.resource
        env = {} if resource == "GPU" and needs.devices else {"CUDA_VISIBLE_DEVICES": ""}
        shared = self._shared_devices(node, needs)
        own = needs.devices - len(shared)
        identity = Identity(needs.role, node.name, node.id, node.address, own, shared=shared)
        setup = PlaceSetup(identity, self._keep_s, env)
        actor = self._ray.create_actor(id, resource, own, setup)
        if needs.devices:
            self._holding[id] = identity
        try:
            return await self._open(actor, node.id, ACTOR_START_S + self._timeout_s)
        except BaseException:
            self._holding.pop(id, None)
            raise

    async def _open(self, actor: Actor, node_id: str, limit_s: float) -> RemotePlace:
        """Raises PlaceLost."""
        self._met.add(actor.id)
        try:
            identity: Identity = await asyncio.wait_for(actor.call("identify"), limit_s)
        except TimeoutError:
            in_background(discard(actor, node_id, self._health))
            raise PlaceLost(f"no answer within {limit_s:g} s") from None
        except BaseException:
            if node_id:  # a new actor; a kept one stays for the next launcher
                actor.kill()
            raise
        sync = PlaceSync(self._sync, identity.node) if self._sync else None
        place = RemotePlace(actor, identity, self._timeout_s, self._health, sync)
        self._places[place.id] = place
        return place

    async def _watch_nodes(self) -> None:
        while True:
            await asyncio.sleep(NODES_INTERVAL_S)
            self._see(await asyncio.to_thread(self._ray.nodes))

    def _see(self, nodes: Iterable[Node]) -> None:
        """An excluded node counts as draining, so the engines of a kept session leave it."""
        excluded = self._plan.excluded
        self._nodes = [replace(n, draining=True) if n.is_among(excluded) else n for n in nodes]
        draining = {node.id for node in self._nodes if node.draining}
        for place in self._places.values():
            if place.node_id in draining:
                place.draining.set()

    async def _watch_verdicts(self) -> None:
        while True:
            await asyncio.sleep(NODES_INTERVAL_S)
            await self._health.refresh()
            self._move_one()

    def _move_one(self) -> None:
        """Move a slow part, or a standby on an avoided node. One at a time, because two could count
        on the same room."""
        running = [r for r in self._running.values() if not any(place.lost for place in r[0])]
        if any(place.draining.is_set() for places, _ in running for place in places):
            return
        for places, needs in running:
            movable = self._health.is_slow(needs.role) or role_of(needs.role) == "standby"
            if movable and self.has_better(places, needs):
                worst = max(places, key=lambda place: self._health.standing(place.node))
                self._health.warn(f"{needs.role} is to leave node {worst.node}: another has room")
                worst.draining.set()
                return


def _wanted(needs: Needs, resource: str) -> str:
    if needs.on is not None:
        return f"node {needs.on} is not available"
    nodes = "no node has" if needs.nodes == 1 else f"fewer than {needs.nodes} nodes have"
    return f"{nodes} {needs.devices} free {resource}{'s' * (needs.devices != 1)}"


def _remote(place: Place | None) -> RemotePlace:
    assert isinstance(place, RemotePlace), "the place belongs to another launcher"
    return place
