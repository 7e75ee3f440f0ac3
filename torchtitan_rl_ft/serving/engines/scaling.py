"""Change the number of policy engines while a job runs.

The new set of slots is stored before any engine starts or drains, so a restarted serving role
completes the change. The count holds only for the job that asked for it.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

import psutil

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.base.rpc import RouteRefusal
from torchtitan_rl_ft.config.derived.groups import (
    engine_groups,
    policy_engines,
    takes_versions,
)
from torchtitan_rl_ft.config.planning.job_plan import engine_sets
from torchtitan_rl_ft.serving.engines.groups import scaled_plans
from torchtitan_rl_ft.serving.engines.pool import EnginePool
from torchtitan_rl_ft.serving.engines.roles import TAKES_VERSIONS, EngineRole
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.serving.engines.slot import Slot
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher

FILE_NAME = "scale.json"

DRAIN_WAIT_S = 15.0
"""How long a request waits for earlier leavers. Callers wait longer, so that a request that they
report as failed is not applied later."""

MIN_ENGINE_BYTES = 256 << 20
"""Importing torch alone takes this much."""


class ScaleRefused(RouteRefusal):
    """The pool keeps its size; the message says why."""


class Scaling:
    """The size of one pool, in its event loop."""

    def __init__(self, pool: EnginePool, shared: Shared, file: Path) -> None:
        self._pool, self._shared, self._file = pool, shared, file
        self._job_id = ""
        self._scaled = False

    @property
    def count(self) -> int:
        """Slots that should serve the policy, parked and lent ones included."""
        return len(self._active())

    def restore(self, job_id: str) -> None:
        """Before the pool opens: use the slots that the job `job_id` last asked for."""
        self._job_id = job_id
        content = read_if_exists(self._file)
        if content is None:
            return
        try:
            stored = json.loads(content)
            if (stored["attempt"], stored["configured"]) == (job_id, self._configured):
                self._pool.plan(scaled_plans(self._shared.rollout, stored["slots"]))
                self._scaled = True
        except (ValueError, LookupError, TypeError) as e:
            cause = f"{self._file} cannot be read ({e!r}); using the configured number of engines"
            ev.emit(self._shared.events, ev.Warn, cause=cause)

    def finish_removals(self, ended: Iterable[int]) -> None:
        """Report the removals that an earlier role began. `ended` lists the slots not adopted."""
        if self._scaled:
            for index in sorted(set(ended) - {s.index for s in self._pool.slots}):
                self._report("removed", f"engine-{index}")

    def reset(self, job_id: str) -> None:
        """Return to the configured slots if `job_id` is a new job, whose trainers may be placed on
        the devices of any other slot. Raises OSError."""
        if job_id == self._job_id:
            return
        self._job_id = job_id
        if self._scaled:
            configured = range(sum(each.count for each in engine_sets(self._shared.rollout)))
            slots = {s.index: s for s in self._pool.slots}
            self._apply(
                [index for index in configured if index not in slots],
                [slot for index, slot in slots.items() if index not in configured],
            )
            for slot in self._leavers(self.count - self._configured):  # a standby was removed
                slot.assign(EngineRole.STANDBY)

    def scale(self, engines: int, gpus: Collection[int] | None = None) -> None:
        """`gpus` are those that trainers leave to the engines. Does not wait for engines to start
        or drain. Raises ScaleRefused, OSError."""
        previous = self.count
        if engines != previous and (
            problem := self._layout_problem() or self._size_problem(engines)
        ):
            raise ScaleRefused(f"cannot scale from {previous} to {engines} engines: {problem}")
        added = self._free_slots(engines - previous)
        slots = [*added, *(s.index for s in self._pool.slots)]
        devices = [d for slot in slots for d in self._shared.commands.devices(slot)]
        if self._on_this_host and (problem := _trainer_conflict(devices, gpus)):
            raise ScaleRefused(problem)
        if engines != previous:
            self._apply(added, self._leavers(previous - engines))

    @property
    def _on_this_host(self) -> bool:
        """On a cluster, slots have no fixed devices, and a slot without room waits for a node."""
        return isinstance(self._shared.process_launcher, LocalLauncher)

    @property
    def _configured(self) -> int:
        return policy_engines(engine_groups(self._shared.rollout))

    def _active(self) -> list[Slot]:
        return [s for s in self._pool.members if s.plan.takes_versions and s.role in TAKES_VERSIONS]

    async def drained(self, timeout_s: float = math.inf) -> None:
        """Await this before a change: a leaver holds its number and devices until it exits.
        Raises ScaleRefused."""
        slots = self._pool.slots
        await self._shared.changes.wait_until(lambda: not any(s.leaving for s in slots), timeout_s)
        leaving = [s.name for s in slots if s.leaving]
        if leaving:
            raise ScaleRefused(f"still stopping {', '.join(leaving)}; try again in a moment")

    def _layout_problem(self) -> str | None:
        rollout = self._shared.rollout
        if any(s.role is EngineRole.EXTERNAL for s in self._pool.slots):
            return "the job uses external engines (rollout.external_urls), which it does not manage"
        if sum(map(takes_versions, engine_groups(rollout))) > 1:
            return "several groups serve the policy; change rollout.groups and start a new job"
        if rollout.placement == "colocated":
            return 'trainers run on the engines\' devices (rollout.placement = "colocated")'
        return None

    def _size_problem(self, engines: int) -> str | None:
        more = engines - self.count
        if more > 0:
            if not self._on_this_host:
                return None
            devices = self._shared.commands.devices
            pids = [e.process.id.pid for e in self._shared.engines()]
            return _memory_problem(more, pids) or _device_problem(
                [d for slot in self._free_slots(more) for d in devices(slot)],
                [d for slot in self._pool.slots for d in devices(slot.index)],
            )
        minimum = self._shared.rollout.min_engines
        lent = sum(s.lent is not None for s in self._active())
        if engines - lent < minimum:
            note = f", and slots lent to trainers ({lent}) do not count" if lent else ""
            return f"rollout.min_engines is {minimum}{note}"
        return None

    def _free_slots(self, n: int) -> list[int]:
        used = {s.index for s in self._pool.slots}
        return list(itertools.islice((i for i in itertools.count() if i not in used), max(0, n)))

    def _leavers(self, n: int) -> list[Slot]:
        """Parked slots first, then those whose engine is not up, then the highest."""
        slots = [s for s in self._active() if s.lent is None]
        return sorted(slots, key=lambda s: (s.parked_reason is None, s.up, -s.index))[: max(0, n)]

    def _apply(self, added: Sequence[int], removed: Sequence[Slot]) -> None:
        """Never yields, so no slot is lent or promoted between the choice and its effect."""
        self._write([*(s.index for s in self._pool.slots if s not in removed), *added])
        self._scaled = True
        for slot in removed:
            self._pool.remove(slot, lambda name: self._report("removed", name))
        for slot in [self._pool.add(index) for index in added]:
            self._report("added", slot.name)

    def _report(self, phase: str, name: str) -> None:
        ev.emit(self._shared.events, ev.Scale, phase=phase, subject=name, count=self.count)

    def _write(self, slots: Sequence[int]) -> None:
        stored = {"attempt": self._job_id, "configured": self._configured, "slots": sorted(slots)}
        write_atomic(self._file, json.dumps(stored).encode())


def _memory_problem(more: int, engine_pids: Iterable[int]) -> str | None:
    """Why `more` engines cannot fit in main memory, judged by the running servers."""
    each = MIN_ENGINE_BYTES
    for pid in engine_pids:
        with contextlib.suppress(psutil.Error):
            each = max(each, psutil.Process(pid).memory_info().rss)
    available = psutil.virtual_memory().available
    if more * each <= available:
        return None
    return (
        f"an engine needs at least {each >> 20} MiB of main memory and {available >> 20} MiB are "
        f"available: add at most {available // each}"
    )


def _device_problem(wanted: Collection[int], taken: Collection[int]) -> str | None:
    """Why new engines cannot have the GPUs `wanted`."""
    shared = set(wanted) & set(taken)
    if shared:
        return f"GPU {min(shared)} already has an engine: remove --base-gpu-id from engine_args"
    visible = len(visible_gpus())
    if wanted and visible and max(wanted) >= visible:
        return f"the engines would need {max(wanted) + 1} GPUs and {visible} are visible"
    return None


def _trainer_conflict(wanted: Collection[int], allowed: Collection[int] | None) -> str | None:
    """Why engines cannot be on the GPUs `wanted`, if trainers leave them only `allowed`."""
    if allowed is None or not (shared := set(wanted) - set(allowed)):
        return None
    return (
        f"an engine and a replica group would both need GPU {min(shared)}: scale one of them down "
        "first, and wait until it has stopped"
    )
