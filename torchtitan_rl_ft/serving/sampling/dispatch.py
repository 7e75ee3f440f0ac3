"""Keeps requests in line until an engine has room for them, and chooses that engine."""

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
from torchtitan_rl_ft.planning.sample_costs import pass_cost
from torchtitan_rl_ft.serving.gateway.gateway import Gateway
from torchtitan_rl_ft.serving.sampling.affinity import Affinity
from torchtitan_rl_ft.serving.sampling.balancer import Balancer
from torchtitan_rl_ft.serving.sampling.engine_pace import MAX_WEIGHT
from torchtitan_rl_ft.serving.sampling.lanes import Destination, Lane, LaneRequest
from torchtitan_rl_ft.serving.sampling.placement import EngineLoad
from torchtitan_rl_ft.serving.sampling.suspects import Isolation, SuspectPrompt
from torchtitan_rl_ft.serving.sampling.work import RoutedWork

REBALANCE_S = 0.25
"""How often the loads are compared while samples are in flight."""


def choose(
    serving: Sequence[Server],
    avoid: Collection[int],
    has_room: Callable[[Server], object] = lambda server: True,
    load: Callable[[Server], float] = lambda server: server.in_flight,
) -> Server | None:
    """The engine with room and the least `load`; ties go to the lowest slot. Slots in `avoid` are
    used only if no other serves."""
    candidates = [e for e in serving if e.slot not in avoid] or serving
    by_load = sorted(candidates, key=lambda e: (load(e), e.slot))
    return next(filter(has_room, by_load), None)


class Dispatcher:
    """Each engine group has one line per isolation, and a change wakes only the first in each.

    `installing` tells how many engines of a group are installing a version.
    """

    def __init__(
        self,
        pool: EnginePool,
        changes: Changes,
        gateway: Gateway | None,
        clock: Callable[[], float],
        installing: Callable[[str], int],
        balancer: Balancer,
    ) -> None:
        self._pool, self._changes, self._gateway, self._clock = pool, changes, gateway, clock
        self._wake = changes.scope().notify  # leaves the engines' own waiters asleep
        self._installing, self._balancer = installing, balancer
        self._lines: dict[tuple[str, Isolation], asyncio.Lock] = defaultdict(asyncio.Lock)
        self._lanes: dict[int | None, Lane] = defaultdict(Lane)  # by unit; None is the gateway
        self._reserved: dict[str, Lane] = {}  # runs empty, for a suspect of that group
        self._affinity = Affinity()
        self._weight = balancer.weight
        self._waiting_samples: Counter[str] = Counter()
        self._held: dict[str, bool] = {}  # by group: whether its first request waits for an install
        self._rebalancing: set[str] = set()
        self.waiting: Counter[tuple[str, Isolation]] = Counter()
        self.heard_s: dict[str, float] = defaultdict(float)
        """The time of the last token for each group."""

    @property
    def idle(self) -> bool:
        return not (any(lane.attempts for lane in self._lanes.values()) or self.waiting.total())

    async def admit(self, work: RoutedWork, suspect: SuspectPrompt | None) -> LaneRequest | None:
        """Wait for room for some of its unfinished samples, which is taken until `release`. Returns
        None once the group's engines have generated nothing for the request's timeout."""
        group, timeout_s = work.request.group, work.request.timeout_s
        samples = len(work.missing)
        isolation = suspect.isolation if suspect else Isolation.NONE
        line = group, isolation
        self.waiting[line] += 1
        self._waiting_samples[group] += samples
        if self._held.get(group):  # every engine's share has grown
            self._wake()
        try:
            async with stall_limit(timeout_s, lambda: self.heard_s[group]), self._lines[line]:
                while True:
                    servers, installing = self._look_at_pool(group)
                    if suspect is None:
                        self._held[group] = self._should_hold(work, servers, installing)
                    if suspect is not None or not self._held[group]:
                        attempt = self._place(work, isolation, suspect, servers, installing)
                        if attempt is not None:
                            return attempt
                    await self._changes.next(math.inf)
        except TimeoutError:  # it cannot wait any longer for an install
            return self._place(work, isolation, suspect, *self._look_at_pool(group))
        finally:
            self.waiting[line] -= 1
            self._waiting_samples[group] -= samples
            if isolation is not Isolation.NONE:
                if not self.waiting[group, Isolation.ALONE]:
                    self._reserved.pop(group, None)
                self._wake()

    def started(self, attempt: LaneRequest) -> None:
        """One of its samples has left the engine's queue."""
        attempt.lane.started(attempt)
        if attempt.isolation is Isolation.APART:
            self.end_isolation(attempt)
        elif any(self._held.values()) or attempt.lane.window(attempt.heard_s) is not None:
            self._wake()

    def end_isolation(self, attempt: LaneRequest) -> None:
        attempt.isolation = Isolation.NONE
        attempt.lane.trial = None
        self._wake()

    def refused(self, attempt: LaneRequest) -> None:
        backoff_s = self._lane(attempt.destination).refused(attempt, self._clock())
        asyncio.get_running_loop().call_later(backoff_s + 0.001, self._wake)

    def release(self, attempt: LaneRequest) -> None:
        attempt.lane.remove(attempt)
        self._remember(attempt)  # again: the engine may have installed a version since
        self._wake()

    def _remember(self, attempt: LaneRequest) -> None:
        prefixes, engines = attempt.work.prefixes, attempt.destination.engines
        if prefixes and engines:
            self._affinity.remember(prefixes, engines[-1])  # a pair has its decode slot

    def _look_at_pool(self, group: str) -> tuple[list[Server], int]:
        """Return the group's serving engines and the number of installing ones. The idle time is
        measured over the policy's engines as they were last seen here."""
        servers, installing = self._pool.servers(group), self._installing(group)
        if group == POLICY:
            idle_time = self._balancer.idle_time
            idle_time.servers, idle_time.installing = servers, installing
        return servers, installing

    def _lane(self, destination: Destination) -> Lane:
        engines = destination.engines
        return self._lanes[engines[0].plan.unit if engines else None]

    def _should_hold(self, work: RoutedWork, servers: Sequence[Server], installing: int) -> bool:
        """Whether to keep the work for engines that are still installing a version.

        In sync mode, a whole batch arrives when the first engine is ready. Each engine takes its
        share at once. It takes more only after it has decoded a few tokens (its *head start*),
        while nothing waits in its queue, and only samples that end soon or can move on later.
        """
        if work.target is not None or not installing:
            return False
        running = sum(server.in_flight for server in servers)
        share = (running + self._waiting_samples[work.request.group]) / (len(servers) + installing)
        can_leave = (work.interruptible or not work.streamed) and self._gateway is None
        head_start = self._balancer.head_start(work)
        for server in servers:
            if server.in_flight * self._weight(server) < share:
                return False
            lane = self._lane(server)
            if can_leave and not lane.queued and lane.has_decoded(head_start):
                return False
        return True

    def _place(
        self,
        work: RoutedWork,
        isolation: Isolation,
        suspect: SuspectPrompt | None,
        servers: Sequence[Server],
        installing: int,
    ) -> LaneRequest | None:
        if not servers:
            return None
        group, prefixes = work.request.group, work.prefixes
        now_s = self._clock()
        avoid = suspect.slots if suspect else ()
        samples = len(work.missing)
        gateway = None
        if suspect is None and work.target is None:
            gateway = self._usable_gateway(group, servers, now_s)
        if gateway is not None:
            listed = gateway.listed_of(e for server in servers for e in server.engines)
            if not listed:
                return None
            return self._book(work, gateway.route(listed, *prefixes[-1:]), None, samples)
        if suspect is None and samples > 1:
            samples = self._balancer.samples_per_engine(work, len(servers) + installing)
        added = pass_cost(samples, work.context_tokens(samples))

        def has_room(server: Server) -> bool:
            lane = self._lane(server)
            return self._admits(lane, isolation) and lane.room(samples, now_s) > 0

        def load(server: Server) -> float:
            """The new samples count too, so that a slow engine is not chosen for being idle."""
            return (self._balancer.load(server) + added) * self._weight(server) - added

        if isolation is Isolation.NONE:
            target = next((s for s in servers if s.slot == work.target and has_room(s)), None)
            if target is not None:
                found = target
            elif prefixes and suspect is None:
                found = self._affinity.choose(prefixes, servers, has_room, load, added / samples)
            else:
                found = choose(servers, avoid, has_room, load)
                if found is None:
                    found = choose(servers, (), has_room, load)
        elif any(lane.trial and lane.trial.suspect is suspect for lane in self._lanes.values()):
            found = None  # another request has the same prompt
        elif isolation is Isolation.APART:
            found = choose(servers, avoid, has_room)
        else:
            found = choose(self._emptied(group, servers, avoid), (), has_room)
        if found is None:
            return None
        return self._book(work, found, found.slot, samples, suspect, isolation)

    def _admits(self, lane: Lane, isolation: Isolation) -> bool:
        if isolation is not Isolation.NONE:
            return lane.trial is None
        if lane.trial is not None and lane.trial.isolation is Isolation.ALONE:
            return False
        return lane not in self._reserved.values()

    def _book(
        self,
        work: RoutedWork,
        destination: Destination,
        slot: int | None,
        samples: int,
        suspect: SuspectPrompt | None = None,
        isolation: Isolation = Isolation.NONE,
    ) -> LaneRequest:
        """Take room on the destination for as many of `samples` as fit."""
        lane, now_s = self._lane(destination), self._clock()
        admitted = lane.room(samples, now_s)
        work.target = None
        attempt = LaneRequest(
            work=work,
            destination=destination,
            slot=slot,
            lane=lane,
            samples=admitted,
            suspect=suspect,
            isolation=isolation,
            sent_s=now_s,
            heard_s=now_s,
            queued=admitted,
            queued_ahead=lane.queued,
        )
        lane.add(attempt)
        self._remember(attempt)
        self._rebalance_later(work.request.group)
        return attempt

    def _rebalance_later(self, group: str) -> None:
        if group not in self._rebalancing:
            self._rebalancing.add(group)
            asyncio.get_running_loop().call_later(REBALANCE_S, self._rebalance, group)

    def _rebalance(self, group: str) -> None:
        self._rebalancing.remove(group)
        if not self.idle:
            self._rebalance_later(group)
            servers, _ = self._look_at_pool(group)
            self._balancer.rebalance(group, [self._engine_load(server) for server in servers])
            self._balancer.idle_time.update()
            if self._held.get(group):  # an engine may have its head start now
                self._wake()

    def _engine_load(self, server: Server) -> EngineLoad:
        """Nothing moves to an engine with a queue, because it may be full or hung. One that must
        run empty for a suspect counts as very slow, so that its samples leave."""
        lane, load = self._lane(server), self._balancer.load(server)
        if lane in self._reserved.values():
            return EngineLoad(server.slot, server.in_flight, load, MAX_WEIGHT, receives=False)
        has_room = not lane.queued and lane.trial is None and lane.room(1, self._clock()) > 0
        receives = has_room and self._balancer.may_receive(server)
        return EngineLoad(server.slot, server.in_flight, load, self._weight(server), receives)

    def _usable_gateway(
        self, group: str, servers: Sequence[Server], now_s: float
    ) -> Gateway | None:
        """The gateway cannot be told to spare an engine, so it is bypassed while one needs that."""
        gateway = self._gateway
        if gateway is None or group != POLICY or gateway.policy.parked or self._reserved:
            return None
        if any(lane.trial or lane.window(now_s) for lane in self._lanes.values()):
            return None
        if any(self._weight(server) > 1 for server in servers):
            return None
        return gateway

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
        if lane.attempts or server.in_flight or unrouted:
            return []
        return [server]
