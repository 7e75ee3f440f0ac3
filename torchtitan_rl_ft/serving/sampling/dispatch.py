"""Queues the parts of requests until an engine has room for them, and chooses that engine.

The router calls `Dispatcher.admit` before each attempt, and `Dispatcher.release` after it. A *lane*
(lanes.py) tracks the attempts that are in flight on one engine. router.py defines the other terms.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.liveness.stall_limit import stall_limit
from torchtitan_rl_ft.config.derived.groups import POLICY
from torchtitan_rl_ft.config.planning.sample_costs import pass_cost
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.pair import Server
from torchtitan_rl_ft.serving.engines.pool import EnginePool
from torchtitan_rl_ft.serving.engines.roles import EngineRole
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.serving.sampling.affinity import Affinity
from torchtitan_rl_ft.serving.sampling.balancer import Balancer
from torchtitan_rl_ft.serving.sampling.lanes import Lane, LaneRequest
from torchtitan_rl_ft.serving.sampling.placement import EngineLoad
from torchtitan_rl_ft.serving.sampling.suspects import Isolation, SuspectPrompt
from torchtitan_rl_ft.serving.sampling.work import RoutedWork

REBALANCE_S = 0.25
"""How often the engines' loads are compared while samples are in flight, to start moves."""

MAX_WEIGHT = 1e6
"""The weight of an engine that is being emptied."""


def choose(
    serving: Sequence[Server],
    avoid: Collection[int],
    has_room: Callable[[Server], object] = lambda server: True,
    load: Callable[[Server], float] = lambda server: server.in_flight,
) -> Server | None:
    """Return the engine with the least `load` among those that have room, or None if none has.

    Ties go to the lowest slot. The slots in `avoid` are considered only if `serving` has no others.
    """
    candidates = [e for e in serving if e.slot not in avoid] or serving
    by_load = sorted(candidates, key=lambda e: (load(e), e.slot))
    return next(filter(has_room, by_load), None)


def _is_own_and_installing(engine: Engine) -> bool:
    is_own = engine.plan.role is not EngineRole.JOINED
    return is_own and engine.state is EngineState.INSTALLING and not engine.aside


class Dispatcher:
    """Admits the parts of requests (subsets of their samples) to engines, in order of arrival.

    Each engine group has one queue for each level of `Isolation`. Only the part at the head of a
    queue looks for an engine, so a change in the pool does not wake all waiting parts.

    Args:
        installing: Returns how many engines of a group are installing a version.
    """

    def __init__(
        self,
        pool: EnginePool,
        changes: Changes,
        clock: Callable[[], float],
        installing: Callable[[str], int],
        balancer: Balancer,
    ) -> None:
        self._pool, self._changes, self._clock = pool, changes, clock
        # `_wake` wakes the work that waits in `admit`. It has its own scope of changes, so that it
        # does not also wake the task of every engine.
        self._wake = changes.scope().notify
        self._installing, self._balancer = installing, balancer
        self._lines: dict[tuple[str, Isolation], asyncio.Lock] = defaultdict(asyncio.Lock)
        self._lanes: dict[int, Lane] = defaultdict(Lane)
        """The lane, which tracks the requests in flight, of each unit (an engine, or prefill and
        decode engines that work together)."""

        self._reserved: dict[str, Lane] = {}
        """For each engine group, the lane of the engine that gets no new work, so that a prompt
        that is suspected of making engines fail can run there alone."""

        self._affinity = Affinity()
        self._weight = balancer.speeds.weight
        self._waiting_samples: Counter[str] = Counter()
        self._held: dict[str, bool] = {}
        """For each group, whether the head of its queue is waiting for an engine that is still
        installing a version."""

        self._rebalancing: set[str] = set()
        self.waiting: Counter[tuple[str, Isolation]] = Counter()
        """The number of `admit` calls that wait in each queue, by engine group and isolation."""

        self.heard_s: dict[str, float] = defaultdict(float)
        """For each engine group, the time at which its last token arrived. Waiting requests count
        their timeout from then."""

    @property
    def idle(self) -> bool:
        """Whether no request is in flight on an engine, and no work is waiting for one."""
        return not (any(lane.attempts for lane in self._lanes.values()) or self.waiting.total())

    async def admit(self, work: RoutedWork, suspect: SuspectPrompt | None) -> LaneRequest | None:
        """Wait until an engine has room for some unfinished samples of `work`, and book that room.

        Args:
            suspect: The record of the prompt's failures, if any. It decides the isolation.

        Returns:
            The attempt, which the caller must pass to `release`. The result is None if the group's
                engines have generated nothing for the request's timeout, and none has room.
        """
        group, timeout_s = work.request.group, work.request.timeout_s
        samples = len(work.missing)
        isolation = suspect.isolation if suspect else Isolation.NONE
        line = group, isolation
        self.waiting[line] += 1
        self._waiting_samples[group] += samples
        # These samples raise each engine's fair share, so the head of the queue may no longer have
        # to wait for an installing engine.
        if self._held.get(group):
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
        except TimeoutError:
            # Time is up, so stop waiting for installing engines and take any that has room.
            return self._place(work, isolation, suspect, *self._look_at_pool(group))
        finally:
            self.waiting[line] -= 1
            self._waiting_samples[group] -= samples
            if isolation is not Isolation.NONE:
                if not self.waiting[group, Isolation.ALONE]:
                    self._reserved.pop(group, None)
                self._wake()

    def started(self, attempt: LaneRequest) -> None:
        """Record that one of the attempt's samples has its first token, so it has left the engine's
        queue. Work that waits for an engine may fit now."""
        attempt.lane.started(attempt)
        if attempt.isolation is Isolation.APART:
            self.end_isolation(attempt)
        elif any(self._held.values()) or attempt.lane.window(attempt.heard_s) is not None:
            self._wake()

    def end_isolation(self, attempt: LaneRequest) -> None:
        """Treat the isolated attempt of a suspected prompt as a normal one, so that other requests
        may use its engine."""
        attempt.isolation = Isolation.NONE
        attempt.lane.trial = None
        self._wake()

    def refused(self, attempt: LaneRequest) -> None:
        """Back off from the overloaded engine that refused `attempt`, and wake the waiting work
        when the back-off ends."""
        backoff_s = self._lane(attempt.destination).refused(attempt, self._clock())
        asyncio.get_running_loop().call_later(backoff_s + 0.001, self._wake)

    def release(self, attempt: LaneRequest) -> None:
        """Free the room that `admit` booked for an attempt that has ended."""
        attempt.lane.remove(attempt)
        # Record the engine again, because it may have installed a new version since the admission.
        self._remember(attempt)
        self._wake()

    def _remember(self, attempt: LaneRequest) -> None:
        """Record which engine caches the attempt's episodes, so that their next turns go there."""
        prefixes = attempt.work.prefixes
        if prefixes:
            # A prefill/decode pair goes by the slot of its decode engine, which is listed last.
            self._affinity.remember(prefixes, attempt.destination.engines[-1])

    def _look_at_pool(self, group: str) -> tuple[list[Server], int]:
        """Return the group's serving engines, and the number of its engines that are installing.

        For the policy's group, also pass both to `IdleTime`, which does not query the pool itself.
        """
        servers, installing = self._pool.servers(group), self._installing(group)
        if group == POLICY:
            idle_time = self._balancer.idle_time
            idle_time.servers, idle_time.installing = servers, installing
        return servers, installing

    def _lane(self, destination: Server) -> Lane:
        return self._lanes[destination.engines[0].plan.unit]

    def _should_hold(self, work: RoutedWork, servers: Sequence[Server], installing: int) -> bool:
        """Return whether `work` should wait for engines that are still installing a version.

        In sync mode, a whole batch arrives as soon as the first engine is ready, and that engine
        should not get all of it. Each ready engine takes its fair share at once. It takes more only
        if all of the following hold:

        * It has already decoded a few tokens, its *head start* (`AnswerLengths.head_start`).
        * No sample is waiting in its own queue.
        * The new samples are short, or can be moved to another engine later.
        """
        if work.target is not None or not installing:
            return False
        running = sum(server.in_flight for server in servers)
        share = (running + self._waiting_samples[work.request.group]) / (len(servers) + installing)
        can_leave = work.interruptible or not work.streamed
        head_start = self._balancer.head_start(work)
        weights = [self._weight(server) for server in servers]
        # The faster engine may be a joined one, whose fetch has no time limit. If no other can be
        # expected, the fastest of the ready engines takes its full share.
        least = min(weights, default=1.0)
        if least > 1 and any(map(_is_own_and_installing, self._pool.engines)):
            least = 1.0
        for server, weight in zip(servers, weights, strict=True):
            if (server.in_flight + 1) * weight / least - 1 < share:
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
        """Choose an engine for `work` and book room on it. Return None if none can take it now.

        Work that need not be isolated prefers the engine that the balancer is moving it to, then
        the engine that has cached its episode, and then the engine with the least load. A suspected
        prompt avoids the slots on which it has failed.
        """
        if isolation is not Isolation.NONE:  # another machine's failures convict no prompt
            servers = [s for s in servers if s.engines[0].plan.role is not EngineRole.JOINED]
        if not servers:
            return None
        group, prefixes = work.request.group, work.prefixes
        now_s = self._clock()
        avoid = suspect.slots if suspect else ()
        samples = len(work.missing)
        if suspect is None and samples > 1:
            samples = self._balancer.samples_per_engine(work, len(servers) + installing)
        added = pass_cost(samples, work.context_tokens(samples))

        def has_room(server: Server) -> bool:
            lane = self._lane(server)
            return self._admits(lane, isolation) and lane.room(samples, now_s) > 0

        def load(server: Server) -> float:
            """Return the engine's load for comparison with others, weighted by how slow it is.

            The weight also applies to the new samples. Otherwise a slow engine would be chosen just
            because it is idle.
            """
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
            # Another request with this prompt already runs in isolation, so wait for its outcome.
            found = None
        elif isolation is Isolation.APART:
            found = choose(servers, avoid, has_room)
        else:
            found = choose(self._emptied(group, servers, avoid), (), has_room)
        if found is None:
            return None
        return self._book(work, found, samples, suspect, isolation)

    def _admits(self, lane: Lane, isolation: Isolation) -> bool:
        """Return whether the engine of `lane` may take an attempt with this `isolation`, given the
        prompts that are being tested there for making engines fail.

        A lane runs one isolated attempt (its `trial`) at a time. Normal attempts stay away while a
        suspected prompt runs there alone, or while the lane is being emptied for such a prompt.
        """
        if isolation is not Isolation.NONE:
            return lane.trial is None
        if lane.trial is not None and lane.trial.isolation is Isolation.ALONE:
            return False
        return lane not in self._reserved.values()

    def _book(
        self,
        work: RoutedWork,
        destination: Server,
        samples: int,
        suspect: SuspectPrompt | None,
        isolation: Isolation,
    ) -> LaneRequest:
        """Book room on `destination` for as many `samples` as fit, and return the attempt."""
        lane, now_s = self._lane(destination), self._clock()
        admitted = lane.room(samples, now_s)
        work.target = None
        attempt = LaneRequest(
            work=work,
            destination=destination,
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
        """Let the balancer move samples among the group's engines, and schedule the next round
        unless there is no work left."""
        self._rebalancing.remove(group)
        if not self.idle:
            self._rebalance_later(group)
            servers, _ = self._look_at_pool(group)
            self._balancer.rebalance(group, [self._engine_load(server) for server in servers])
            self._balancer.idle_time.update()
            # An engine may have decoded enough tokens by now to take the work that is waiting for
            # engines that are still installing a version.
            if self._held.get(group):
                self._wake()

    def _engine_load(self, server: Server) -> EngineLoad:
        """Describe an engine's load for the balancer, and say whether samples may move to it.

        An engine with queued samples receives no moves, because it may be full or hung. An engine
        that is being emptied for a suspected prompt is described as very slow, so that its samples
        move away.
        """
        lane, load = self._lane(server), self._balancer.load(server)
        if lane in self._reserved.values():
            return EngineLoad(server.slot, server.in_flight, load, MAX_WEIGHT, receives=False)
        has_room = not lane.queued and lane.trial is None and lane.room(1, self._clock()) > 0
        receives = has_room and self._balancer.may_receive(server)
        weight, untried = self._weight(server), self._balancer.speeds.is_untried(server)
        return EngineLoad(server.slot, server.in_flight, load, weight, receives, untried)

    def _emptied(
        self, group: str, servers: Sequence[Server], avoid: Collection[int]
    ) -> list[Server]:
        """Reserve an engine for a prompt that has to run alone because it may make engines fail.

        An engine that already runs an isolated prompt is preferred, and then the least busy one.
        Return a list with that engine once it is idle, and an empty list until then. Prompts that
        only need to run apart from other suspects go first. A group reserves one engine at a time,
        so that the others keep serving.
        """
        on_trial = [server for server in servers if self._lane(server).trial is not None]
        server = choose(on_trial or servers, avoid)
        if server is None or self.waiting[group, Isolation.APART]:
            return []
        lane = self._lane(server)
        if self._reserved.get(group) is not lane:
            self._reserved[group] = lane
            self._wake()
        if lane.attempts or server.in_flight:
            return []
        return [server]
