"""The two launchers of a colocated job on Ray, whose trainers run on the devices of its engines.

Ray gives a device to one actor. The engines' places hold the devices, because they outlive the job.
A replica group's place asks Ray for none, and uses those of the engines on its node. So after the
loss of a node, the engines choose another, and the groups follow them.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, override

from torchtitan_rl_ft.base.concurrency.tasks import in_background
from torchtitan_rl_ft.base.liveness.device_claims import Claim, copied_claims
from torchtitan_rl_ft.supervisor.launchers import ray_launcher
from torchtitan_rl_ft.supervisor.launchers.base import Needs, NoRoom, Place, PlaceLost
from torchtitan_rl_ft.supervisor.launchers.node_health import Node
from torchtitan_rl_ft.supervisor.launchers.place_actor import Identity
from torchtitan_rl_ft.supervisor.launchers.ray_launcher import RayLauncher
from torchtitan_rl_ft.supervisor.launchers.remote import Actor

ENGINES_WAIT_S = 120.0
"""How long a replica group waits for engines to take free devices, before it counts as parked."""


class ColocatedEngines(RayLauncher):
    """Keeps as many engines together as a replica group needs on one node."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._vacated: dict[str, dict[str, float]] = defaultdict(dict)
        """For each role, when it gave up its place on each node where a group may still run."""

    def claims(self) -> list[Claim]:
        """Those of the trainer ranks on all nodes. Raises OSError."""
        return copied_claims(Path(self._plan.head_folder))

    @override
    async def reserve(self, needs: Needs) -> list[Place]:
        # Released devices take a moment to look free.
        vacated_s = max(self._vacated[needs.role].values(), default=-math.inf)
        await asyncio.sleep(vacated_s + 3 * ray_launcher.NODES_INTERVAL_S - time.monotonic())
        places = await super().reserve(needs)
        self._vacated.pop(needs.role, None)
        return places

    @override
    async def release(self, places: Iterable[Place]) -> None:
        places = list(places)
        usable = [p for p in places if not (p.lost or p.draining.is_set())]
        await super().release(places)
        for place in usable:
            self._planned.pop(place.role, None)
            self._vacated[place.role][place.node] = time.monotonic()

    @override
    def _costs(self, needs: Needs) -> Mapping[str, int]:
        size, load, held = self._plan.group_devices, self._load(), Counter[str]()
        for identity in self._holding.values():
            held[identity.node_id] += identity.devices

        def cost(node: Node) -> tuple[bool, bool, bool, int, str]:
            """Return to a group, complete the devices for one, or begin where that is possible."""
            begun, returns = held[node.id] % size, node.name in self._vacated[needs.role]
            return not returns, begun + self._room(node) < size, not begun, load[node.id], node.name

        return {node.id: n for n, node in enumerate(sorted(self._nodes, key=cost))}


class ColocatedTrainers(RayLauncher):
    """Gives each replica group devices of engines that no other group uses.

    The engines may all have places and yet leave a group no room, because they are scattered or on
    an avoided node. Only then does the group take the missing devices from Ray.
    """

    def __init__(
        self, *args: Any, session: str, engines: Mapping[str, int], **options: Any
    ) -> None:
        """`session` owns the engines' places, and `engines` has the number of places of each."""
        super().__init__(*args, **options)
        self._session, self._wanted = session, engines
        self._engines: dict[str, Identity | None] = {}  # by actor; None until it has answered
        self._plan_until_s = time.monotonic() + ENGINES_WAIT_S
        self._looking = asyncio.Lock()
        in_background(self._follow_engines())

    @override
    async def reserve(self, needs: Needs) -> list[Place]:
        await self._look()  # engines that were lost with this group must not count as placed
        try:
            return await super().reserve(needs)
        except NoRoom as e:
            cause = f"{e}, counting those of the colocated engines"
            missing = self._unplaced()
            if missing:
                cause = f"it runs on the devices of colocated engines, and {missing[0]} has none"
            raise NoRoom(cause, ENGINES_WAIT_S * self._engines_coming()) from None

    @override
    def _with_room(self, needs: Needs) -> list[Node]:
        """Engines start in any order, and all groups would crowd onto the first ones' node."""
        nodes, planned = super()._with_room(needs), self._planned.get(needs.role)
        if planned and time.monotonic() < self._plan_until_s and self._engines_coming():
            return [node for node in nodes if node.name in planned]
        return nodes

    @override
    def _room(self, node: Node) -> int:
        held, used = self._of_engines(node.id), self._of_groups(node.id)
        # Ray takes a device for free if its engine has left, although a group may still use it.
        free = super()._room(node) if used <= held else 0
        return len(held - used) + (0 if free and self._unplaced() else free)

    @override
    def _costs(self, needs: Needs) -> Mapping[str, int]:
        load = self._load()

        def cost(node: Node) -> tuple[int, int, str]:
            return max(0, needs.devices - len(self._vacant(node))), load[node.id], node.name

        return {node.id: n for n, node in enumerate(sorted(self._nodes, key=cost))}

    @override
    def _shared_devices(self, node: Node, needs: Needs) -> tuple[str, ...]:
        if self._room(node) < needs.devices:
            raise PlaceLost("another group was faster")
        return tuple(self._vacant(node)[: needs.devices])

    # Devices --------------------------------------------------------------------------------

    def _vacant(self, node: Node) -> list[str]:
        """In numerical order, because neighboring GPUs have the best links."""
        vacant = self._of_engines(node.id) - self._of_groups(node.id)
        return sorted(vacant, key=lambda device: (len(device), device))

    def _of_engines(self, node_id: str) -> set[str]:
        here = [e for e in self._engines.values() if e and e.node_id == node_id]
        if self._plan.resource == "GPU":
            return {gpu for engine in here for gpu in engine.gpus}
        return set(map(str, range(sum(engine.devices for engine in here))))  # CPUs have no ids

    def _of_groups(self, node_id: str) -> set[str]:
        return {
            d for group in self._holding.values() if group.node_id == node_id for d in group.shared
        }

    # Engines --------------------------------------------------------------------------------

    def _unplaced(self) -> list[str]:
        """The engines that lack a place. Ray still lists those on a silent node for a minute."""
        usable = {node.id for node in self._health.ranked(self._nodes, (), {})}
        places = Counter(e.role for e in self._engines.values() if e and e.node_id in usable)
        return [role for role, count in self._wanted.items() if places[role] < count]

    def _engines_coming(self) -> bool:
        has_room = any(self.free_devices().values()) or None in self._engines.values()
        return has_room and bool(self._unplaced())

    async def _look(self) -> None:
        async with self._looking:
            self._see(await asyncio.to_thread(self._ray.nodes))
            actors = await asyncio.to_thread(self._ray.actors, f"{self._session}/engine-")
            for actor in actors:
                if actor.id not in self._engines:
                    in_background(self._identify(actor))
            self._engines = {actor.id: self._engines.get(actor.id) for actor in actors}

    async def _identify(self, actor: Actor) -> None:
        with contextlib.suppress(PlaceLost):
            identity = await actor.call("identify")
            if actor.id in self._engines:
                self._engines[actor.id] = identity

    async def _follow_engines(self) -> None:
        """Move a group whose engines have settled elsewhere, since nothing reserves its devices."""
        while True:
            await asyncio.sleep(ray_launcher.NODES_INTERVAL_S)
            await self._look()
            for id, place in () if self._unplaced() else self._places.items():
                if place.lost or place.draining.is_set() or id not in self._holding:
                    continue
                if not self._of_engines(place.node_id).issuperset(self._holding[id].shared):
                    self._health.warn(
                        f"{place.role} is to leave its devices on node {place.node}: their engines "
                        "have moved, so Ray may give them to another job"
                    )
                    place.draining.set()
