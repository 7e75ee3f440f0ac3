"""The pool of engine slots: standby promotion, the target version, and `rollout.min_engines`.

With a tiny model, a standby engine served the current weights 0.4 s after a kill, and a new engine
after 8 s.
"""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import itertools
import math
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from typing import Any

from torchtitan_rl_ft.base.concurrency.tasks import cancel_and_wait, race
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.serving.engines.adoption import inherited_roles
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.external import ExternalSlot
from torchtitan_rl_ft.serving.engines.groups import SlotPlan, chosen, shortage, slot_plan
from torchtitan_rl_ft.serving.engines.lent_slots import LentSlot
from torchtitan_rl_ft.serving.engines.pair import Server, pairs
from torchtitan_rl_ft.serving.engines.records import EngineRecord
from torchtitan_rl_ft.serving.engines.roles import (
    TAKES_VERSIONS,
    EnginePromotion,
    EngineRole,
    promotions,
)
from torchtitan_rl_ft.serving.engines.shared import Shared, Target
from torchtitan_rl_ft.serving.engines.slot import Slot
from torchtitan_rl_ft.serving.engines.start_failures import may_pass
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.serving.engines.verdict import SUSPECT_DELAY_S, Health
from torchtitan_rl_ft.supervisor.restarts import Minimum, RestartPolicy

DRAIN_LIMIT_S = 5.0
"""After this, a leaver's requests continue elsewhere from the tokens that it has streamed."""

FLOOR_CHECK_S = 0.1


class PoolFailed(Exception):
    """Parked slots have kept the pool below `rollout.min_engines` for too long. `never_up`: no
    engine of the kind that is missing has ever served, so waiting would not help. `may_pass`: even
    so, a later job or another host may work."""

    def __init__(self, message: str, *, never_up: bool, may_pass: bool = False) -> None:
        super().__init__(message)
        self.never_up = never_up
        self.permanent = never_up and not may_pass


class EnginePool:
    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self.slots = [_slot(plan, shared) for plan in shared.plans]
        self._membership = shared.changes.scope()
        """For waiters that scan all slots. Installs and requests do not wake them."""
        self._assigning: asyncio.Task[None] | None = None
        self._removals: dict[Slot, asyncio.Task[None]] = {}
        self._minimum = Minimum(lambda left: self._shortage(left) is None, math.inf)
        self.joined: list[Engine] = []
        """Other machines' engines. They have no slot, and do not count for the minimum."""
        shared.engines = lambda: (s.engine for s in self.slots if s.engine is not None)

    def plan(self, plans: Iterable[SlotPlan]) -> None:
        """Before `open`: use these slots instead of the configured ones."""
        self.slots[:] = [_slot(plan, self._shared) for plan in plans]

    def open(
        self,
        adopted: Mapping[int, EngineRecord] | None = None,
        *,
        lent_slots: Mapping[int, LentSlot] | None = None,
    ) -> None:
        """Start an engine in each slot that has no `adopted` one. Starts wait while the trainer has
        the memory or the slot (`lent_slots`)."""
        adopted, lent_slots = adopted or {}, lent_slots or {}
        self._assigning = asyncio.create_task(self._assign_roles())
        self._assigning.add_done_callback(lambda _: self._shared.changes.notify())
        roles = inherited_roles([s.plan for s in self.slots], adopted)
        for slot in self.slots:
            slot.assign(roles[slot.index])
            slot.open(
                adopted.get(slot.index),
                lost=bool(adopted) and slot.index not in adopted,
                lent=lent_slots.get(slot.index),
            )

    async def close(self) -> None:
        await cancel_and_wait(self._assigning)
        await asyncio.gather(*(slot.close() for slot in self.slots))
        await asyncio.gather(*self._removals.values())

    @property
    def members(self) -> list[Slot]:
        """The slots that are not leaving."""
        return [s for s in self.slots if not s.leaving]

    def add(self, index: int) -> Slot:
        """Open an active slot with this free number."""
        slot = Slot(slot_plan(self._shared.rollout, index), self._shared)
        bisect.insort(self.slots, slot, key=lambda s: s.index)
        slot.assign(EngineRole.ACTIVE)
        slot.open()
        self._shared.changes.notify()
        return slot

    def remove(self, slot: Slot, on_removed: Callable[[str], None]) -> None:
        """Drain a slot in the background. It stays in `slots` until its engine has exited."""
        slot.leaving = True
        self._removals[slot] = asyncio.create_task(self._remove(slot, on_removed))

    async def _remove(self, slot: Slot, on_removed: Callable[[str], None]) -> None:
        await slot.leave(DRAIN_LIMIT_S)
        self.slots.remove(slot)
        del self._removals[slot]
        on_removed(slot.name)
        self._shared.changes.notify()

    def retry_parked(self) -> None:
        """Retry parked slots now, and restart the time allowed below the minimum."""
        self._minimum.reset()
        for slot in self.members:
            slot.policy.retry_now()

    async def _assign_roles(self) -> None:
        """Promote a standby as soon as an active engine is lost."""
        while True:
            await self._membership.wait_until(lambda: bool(self._promotions()), math.inf)
            while found := self._promotions():
                slots = {s.index: s for s in self.slots}
                old, new = slots[found[0].replaced], slots[found[0].promoted]
                old.assign(
                    EngineRole.STANDBY if old.parked_reason is None else EngineRole.QUARANTINED
                )
                new.assign(EngineRole.ACTIVE)
                cause = f"takes the place of {old.name}"
                ev.emit(
                    self._shared.events,
                    ev.Promote,
                    cause=cause,
                    subject=new.name,
                    replaces=old.name,
                )
                self._shared.changes.notify()
                if new.engine is not None:
                    await asyncio.to_thread(self._shared.records.put, new.engine.record())

    def _promotions(self) -> list[EnginePromotion]:
        return promotions([slot.view for slot in self.members])

    @property
    def engines(self) -> Iterator[Engine]:
        """The present engine of each slot that has one, and the joined engines."""
        return itertools.chain(self._shared.engines(), self.joined)

    @property
    def _awaited(self) -> Iterator[Engine]:
        """The engines that are not set aside."""
        return (engine for engine in self.engines if not engine.aside)

    @contextlib.contextmanager
    def joining(self, engine: Engine) -> Generator[None]:
        """Count another machine's engine among `engines` during the block."""
        self.joined.append(engine)
        try:
            yield
        finally:
            self.joined.remove(engine)
            self._shared.changes.notify()

    @property
    def starting(self) -> bool:
        """Whether a further engine of the policy is about to serve."""
        wanted = [s for s in self.members if s.plan.takes_versions and s.role is EngineRole.ACTIVE]
        return any(s.wanted and not s.up and s.parked_reason is None for s in wanted)

    @property
    def adopting(self) -> bool:
        """Whether `engines` may lack one that an earlier serving role has started."""
        return self._assigning is None or any(slot.adopting for slot in self.slots)

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        return await self._shared.changes.wait_until(condition, timeout_s)

    @property
    def target(self) -> Target | None:
        return self._shared.target

    def require(self, targets: Mapping[str, Target]) -> None:
        """Set the version that each group's engines must hold. Engines with another version take no
        more requests."""
        shared = self._shared
        shared.targets.update(targets)
        if shared.target and (step := shared.target.numbered.version.step) > shared.highest_step:
            shared.highest_step, shared.progress = step, shared.progress + 1
        if any(t.numbered.number > 0 for t in targets.values()):
            self.take_memory_back()
        for engine in self.engines:
            target = targets.get(engine.group.name)
            if target is None:
                continue
            if engine.state in (EngineState.SERVING, EngineState.PAUSED):
                engine.move(EngineState.STALE, f"version {target.numbered.number} is required")
        self._shared.changes.notify()

    def serving(self, version_number: int) -> list[Engine]:
        """The engines that serve that version. A prefill or decode engine counts only if its
        unit also has the other half."""
        ready = [e for e in self.engines if e.plan.takes_versions and e.serves(version_number)]
        whole = {e.plan.unit for e in ready if e.group.role == "prefill"}
        whole &= {e.plan.unit for e in ready if e.group.role == "decode"}
        return [e for e in ready if e.group.role == "regular" or e.plan.unit in whole]

    def answering(self, version_number: int) -> int:
        """The number of engines that serve that version, or will once a request makes them
        take their memory back."""
        shared = self._shared
        if not shared.memory_lent or shared.memory_wanted or version_number != shared.version:
            return len(self.serving(version_number))
        return sum(e.plan.takes_versions and bool(e.client.released) for e in self.engines)

    def servers(self, name: str) -> list[Server]:
        """The engines and pairs that can answer a request for group `name` now. Raises
        GroupUnknown."""
        names = {g.name for g in chosen(engine_groups(self._shared.rollout), name)}
        wanted = {n: t.numbered.number for n, t in self._shared.targets.items() if n in names}
        ready = [
            e
            for e in self._awaited
            if e.version == wanted.get(e.group.name, -1) and e.state is EngineState.SERVING
        ]
        whole = [e for e in ready if e.group.role in ("regular", "frozen")]
        return [*whole, *pairs(ready)]

    def installing(self, name: str) -> int:
        """How many engines of group `name` are installing a version. A prefill engine does not
        count, as it takes no samples of its own. A joined engine also counts while it fetches the
        version after its own. Raises GroupUnknown."""
        names = {g.name for g in chosen(engine_groups(self._shared.rollout), name)}
        behind = EngineState.STALE, self._shared.version - 1
        busy = [e.group for e in self._awaited if e.state is EngineState.INSTALLING]
        busy += [e.group for e in self.joined if (e.state, e.version) == behind]
        return sum(group.name in names and group.role != "prefill" for group in busy)

    @property
    def damaged(self) -> int | None:
        """The required version, if no engine holds it and its files cannot be installed. It must
        then be published again."""
        version = self._shared.version
        return version if self._shared.damaged == version and not self.answering(version) else None

    def take_memory_back(self) -> None:
        """Let engines restore their memory with their next install, once no trainer claims it."""
        self._shared.want_memory()

    def groups(self) -> list[dict[str, Any]]:
        """The status of each group, including how many engines serve its target."""
        found = []
        for group in engine_groups(self._shared.rollout):
            target = self._shared.targets.get(group.name)
            version = target.numbered.number if target is not None else None
            present = [e for e in self.engines if e.group.name == group.name]
            slots = [s for s in self.members if s.plan.group.name == group.name]
            joined = sum(engine in self.joined for engine in present)
            current = sum(version is not None and e.serves(version) for e in present)
            found.append(
                {
                    "name": group.name,
                    "role": group.role,
                    "engines": sum(s.role is EngineRole.ACTIVE for s in slots) + joined,
                    "serving": current,
                    "version": version or None,  # frozen groups have none
                    "digest": target.proof.model_digest if target is not None else None,
                }
            )
        return found

    async def check(self, timeout_s: float, recent_s: float = 0.0) -> tuple[int, list[int]]:
        """Check all serving engines now. One that has sent a token within `recent_s` needs no
        probe. Returns their number, and the slots of the dead ones, which are already out of
        routing. A check that outlasts `timeout_s` continues in the background. Nobody waits for an
        engine that is set aside, or for a joined one, whose link shows at once if it dies."""
        probed = EngineState.SERVING, EngineState.SUSPECT
        engines = [e for e in self._shared.engines() if e.state in probed and not e.aside]
        silent = [e for e in engines if not e.answered_within(recent_s)]
        if silent:
            tasks = [asyncio.create_task(race(self._verdict(e), _until_aside(e))) for e in silent]
            _, late = await asyncio.wait(tasks, timeout=timeout_s)
            for task in late:
                task.cancel()  # cancels only the wait, not the check
        return len(engines), sorted(e.slot for e in engines if e.gone.is_set())

    async def alive(self, engines: Collection[Engine]) -> bool:
        """Probe `engines` until all have answered. False once one is retired, or stays in a state
        in which it cannot be probed."""
        for engine in engines:
            while (await self._shared.prober.check(engine)).health is not Health.ALIVE:
                gone = await engine.changes.wait_until(engine.gone.is_set, SUSPECT_DELAY_S)
                if gone or engine.state in (EngineState.STALE, EngineState.PAUSED):
                    return False
        return not any(engine.gone.is_set() for engine in engines)

    async def _verdict(self, engine: Engine) -> None:
        await self._shared.prober.check(engine)
        if engine.dead_reason:  # by this check or an earlier one
            await engine.gone.wait()

    def all_current(self, version_number: int) -> bool:
        """Whether some engine serves that version, and all that should. Starting, standby,
        dying and joined engines are ignored, and so are those that are set aside."""
        policy = [e for e in self._awaited if e.plan.takes_versions]
        meant = [e for e in policy if e.live and e.role in TAKES_VERSIONS]
        meant = [e for e in meant if e.serves(version_number) or self._shared.may_join(e)]
        return bool(meant) and all(e.serves(version_number) for e in meant)

    async def run_until_failed(self) -> None:
        """Raises PoolFailed if the pool stays below its minimum, and any internal error of a
        slot."""
        while True:
            for failure in self._failures():
                raise failure
            await self._membership.next(self._check_floor())

    def _failures(self) -> Iterator[BaseException]:
        """Unexpected exceptions of the pool's tasks."""
        found = [slot.failure for slot in self.slots]
        task = self._assigning
        if task is not None and task.done() and not task.cancelled():
            found.append(task.exception())
        return (f for f in found if f is not None)

    def _shortage(self, left: Collection[RestartPolicy]) -> str | None:
        """What the pool would lack if only the slots with these policies were left."""
        lost = {s.index for s in self.members if s.policy not in left}
        return shortage([s.plan for s in self.members], lost, self._shared.rollout.min_engines)

    def _check_floor(self) -> float:
        """Returns the seconds until the next check is due. Raises PoolFailed."""
        minimum, now_s = self._minimum, clock.now()
        minimum.timeout_s = self._shared.parking.below_minimum_timeout_s
        policies = [s.policy for s in self.members]
        missing = self._shortage({p for p in policies if not p.missing})
        if missing is None:
            minimum.reset()
            return math.inf
        kinds = {s.plan.takes_versions for s in self.members if s.policy.parked}
        alike = [s for s in self.slots if s.plan.takes_versions in kinds]
        never_up = bool(alike) and not any(s.can_serve or s.waits_for_node for s in alike)
        if not (never_up or minimum.expired(policies, now_s)):
            return FLOOR_CHECK_S
        last = max((s for s in self.members if s.policy.missing), key=lambda s: s.parked_mono_s)
        cause = f"{missing}: {last.parked_reason or last.last_failure}"
        if never_up:
            cause = f"the engines have never served, and {cause}"
        elif minimum.timed_out(now_s):
            cause = f"after {minimum.timeout_s:g} s (recovery.below_minimum_timeout_s), {cause}"
        of_host = may_pass(cause) or any(slot.host_failed for slot in alike)
        raise PoolFailed(cause, never_up=never_up, may_pass=of_host)


async def _until_aside(engine: Engine) -> None:
    await engine.changes.wait_until(lambda: engine.aside, math.inf)


def _slot(plan: SlotPlan, shared: Shared) -> Slot:
    return Slot(plan, shared) if plan.external_url is None else ExternalSlot(plan, shared)
