"""Keeps requests in line until an engine has room for them."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence

from torchtitan_rl_ft.concurrency.changes import Changes
from torchtitan_rl_ft.config.derived.groups import POLICY
from torchtitan_rl_ft.engines.pair import Server
from torchtitan_rl_ft.engines.pool import EnginePool
from torchtitan_rl_ft.liveness.stall_limit import stall_limit
from torchtitan_rl_ft.serving.gateway.gateway import Gateway
from torchtitan_rl_ft.serving.sampling.affinity import Affinity
from torchtitan_rl_ft.serving.sampling.lanes import Destination, Lane, LaneRequest
from torchtitan_rl_ft.serving.sampling.suspects import Isolation, SuspectPrompt

INSTALL_GRACE_S = 2.0
"""How long requests for a new version may wait for more engines to install it."""


def choose(
    serving: Sequence[Server],
    avoid: Collection[int],
    has_room: Callable[[Server], object] = lambda server: True,
    load: Callable[[Server], float] = lambda server: server.in_flight,
) -> Server | None:
    """The engine with room and the least `load`; ties go to the lowest slot. Slots in `avoid` are
    used only if no other serves."""
    fresh = [e for e in serving if e.slot not in avoid] or serving
    return next(filter(has_room, sorted(fresh, key=lambda e: (load(e), e.slot))), None)


class Dispatcher:
    """Each engine group has one line per isolation, and a change wakes only the first in each.

    `installing` tells whether an engine of a group is installing a version. `weight` is above 1
    for a slow engine.
    """

    def __init__(
        self,
        pool: EnginePool,
        changes: Changes,
        gateway: Gateway | None,
        clock: Callable[[], float],
        installing: Callable[[str], bool],
        weight: Callable[[Server], float],
    ) -> None:
        self._pool, self._changes, self._gateway, self._clock = pool, changes, gateway, clock
        self._wake = changes.scope().notify  # leaves the engines' own waiters asleep
        self._installing, self._newest_version, self._grace_end = installing, 0, 0.0
        self._lines: dict[tuple[str, Isolation], asyncio.Lock] = defaultdict(asyncio.Lock)
        self._lanes: dict[int | None, Lane] = defaultdict(Lane)  # by unit; None is the gateway
        self._reserved: dict[str, Lane] = {}  # runs empty, for a suspect of that group
        self._affinity, self._weight = Affinity(), weight
        self.waiting: Counter[tuple[str, Isolation]] = Counter()
        self.heard_s: dict[str, float] = defaultdict(float)
        """The time of the last token for each group."""

    @property
    def idle(self) -> bool:
        return not (any(lane.attempts for lane in self._lanes.values()) or self.waiting.total())

    async def admit(
        self,
        group: str,
        samples: int,
        suspect: SuspectPrompt | None,
        prefixes: Sequence[int],
        timeout_s: float,
    ) -> LaneRequest | None:
        """Wait for room for some of `samples`, which is taken until `release`. Returns None once
        the group's engines have generated nothing for `timeout_s`."""
        isolation = suspect.isolation if suspect else Isolation.NONE
        line = group, isolation
        self.waiting[line] += 1
        try:
            async with stall_limit(timeout_s, lambda: self.heard_s[group]), self._lines[line]:
                while True:
                    servers = self._pool.servers(group)
                    grace_s = self._grace_s(group, servers)
                    if not grace_s and (
                        found := self._place(line, servers, samples, suspect, prefixes)
                    ):
                        return found
                    await self._changes.next(grace_s or math.inf)
        except TimeoutError:  # those before it may have had more time for the grace
            return self._place(line, self._pool.servers(group), samples, suspect, prefixes)
        finally:
            self.waiting[line] -= 1
            if isolation is not Isolation.NONE:
                if not self.waiting[group, Isolation.ALONE]:
                    self._reserved.pop(group, None)
                self._wake()

    def started(self, attempt: LaneRequest) -> None:
        """One of its samples has left the engine's queue."""
        attempt.lane.started(attempt)
        if attempt.isolation is Isolation.APART:
            self.end_isolation(attempt)
        elif attempt.lane.window(attempt.heard_s) is not None:
            self._wake()

    def end_isolation(self, attempt: LaneRequest) -> None:
        attempt.isolation, attempt.lane.trial = Isolation.NONE, None
        self._wake()

    def refused(self, attempt: LaneRequest) -> None:
        pause_s = self._lane(attempt.destination).refused(attempt, self._clock())
        asyncio.get_running_loop().call_later(pause_s + 0.001, self._wake)

    def release(self, attempt: LaneRequest) -> None:
        attempt.lane.remove(attempt)
        self._remember(attempt)  # again: the engine may have installed a version since
        self._wake()

    def _remember(self, attempt: LaneRequest) -> None:
        if attempt.prefixes and (engines := attempt.destination.engines):
            self._affinity.remember(attempt.prefixes, engines[-1])  # a pair has its decode slot

    def _lane(self, destination: Destination) -> Lane:
        engines = destination.engines
        return self._lanes[engines[0].plan.unit if engines else None]

    def _grace_s(self, group: str, servers: Sequence[Server]) -> float:
        """How long to wait for the peers of busy engines. In sync mode all requests of a step
        arrive when the first engine has the new version; it would get them all."""
        now, version = self._clock(), max((e.version or 0 for e in servers), default=0)
        if version > self._newest_version:
            self._newest_version, self._grace_end = version, now + INSTALL_GRACE_S
        busy = all(e.in_flight or self._weight(e) > 1 for e in servers)
        if now < self._grace_end and busy and self._installing(group):
            return self._grace_end - now
        return 0.0

    def _place(
        self,
        line: tuple[str, Isolation],
        servers: Sequence[Server],
        samples: int,
        suspect: SuspectPrompt | None,
        prefixes: Sequence[int],
    ) -> LaneRequest | None:
        (group, isolation), now_s = line, self._clock()
        avoid = suspect.slots if suspect else ()

        def has_room(server: Server) -> bool:
            lane = self._lane(server)
            if isolation is Isolation.NONE:
                taken = lane.trial is not None and lane.trial.isolation is Isolation.ALONE
                taken = taken or lane in self._reserved.values()
            else:
                taken = lane.trial is not None
            return not taken and lane.room(samples, now_s) > 0

        def load(server: Server) -> float:
            """The new samples count too, so that a slow engine is not chosen for being idle."""
            return (server.in_flight + samples) * self._weight(server) - samples

        found: Destination | None
        if isolation is Isolation.NONE:
            if suspect is None and (gateway := self._usable_gateway(group, servers, now_s)):
                listed = gateway.listed_of(e for server in servers for e in server.engines)
                found = gateway.route(listed, *prefixes[-1:]) if listed else None
            elif prefixes and suspect is None:
                found = self._affinity.choose(prefixes, servers, has_room, load)
            else:
                found = choose(servers, avoid, has_room, load) or choose(
                    servers, (), has_room, load
                )
        elif any(lane.trial and lane.trial.suspect is suspect for lane in self._lanes.values()):
            found = None  # another request has the same prompt
        elif isolation is Isolation.APART:
            found = choose(servers, avoid, has_room)
        else:
            found = choose(self._emptied(group, servers, avoid), (), has_room)
        if found is None:
            return None
        lane = self._lane(found)
        n = lane.room(samples, now_s)
        attempt = LaneRequest(
            found, lane, n, suspect, isolation, now_s, now_s, n, lane.queued, prefixes
        )
        lane.add(attempt)
        self._remember(attempt)
        return attempt

    def _usable_gateway(
        self, group: str, servers: Sequence[Server], now_s: float
    ) -> Gateway | None:
        """The gateway cannot be told to spare an engine, so it is bypassed while one needs that."""
        gateway = self._gateway
        if gateway is None or group != POLICY or gateway.policy.parked or self._reserved:
            return None
        spared = any(lane.trial or lane.window(now_s) for lane in self._lanes.values())
        return None if spared or any(self._weight(server) > 1 for server in servers) else gateway

    def _emptied(
        self, group: str, servers: Sequence[Server], avoid: Collection[int]
    ) -> list[Server]:
        """Reserve the least busy engine, and return it once it is idle. Lesser suspects go first,
        and only one engine at a time is kept from the other requests."""
        on_trial = [server for server in servers if self._lane(server).trial is not None]
        server = choose(on_trial or servers, avoid)
        if server is None or self.waiting[group, Isolation.APART]:
            return []
        lane = self._lane(server)
        if self._reserved.get(group) is not lane:
            self._reserved[group] = lane
            self._wake()
        unrouted = any(not a.destination.engines for a in self._lanes[None].attempts)
        return [] if lane.attempts or server.in_flight or unrouted else [server]
