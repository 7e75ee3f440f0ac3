"""The state of one engine incarnation, from the start of its process to its retirement."""

from __future__ import annotations

import asyncio
import secrets
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.serving.engines.client import EngineClient
from torchtitan_rl_ft.serving.engines.groups import SlotPlan
from torchtitan_rl_ft.serving.engines.process import EngineProcess
from torchtitan_rl_ft.serving.engines.records import EngineRecord, MemoryState
from torchtitan_rl_ft.serving.engines.roles import EngineRole, RefillGate
from torchtitan_rl_ft.serving.engines.states import EngineState, StateMachine
from torchtitan_rl_ft.weights.proof import ChecksumHistory


@dataclass
class HealthHistory:
    """The times that the health verdict is based on, from `clock.now`."""

    progress_mono_s: float  # last token, or answered probe
    watched_mono_s: float  # start, or last resume: first_wait counts from here
    moved_mono_s: float  # last change of state
    checked_mono_s: float = float("-inf")  # end of the last check
    token_mono_s: float = float("-inf")  # last token of a request


@dataclass(eq=False)
class Incident:
    """What became of an engine since it last proved healthy. Requests that fail keep it, so they
    can move on before the verdict."""

    fatal: bool | None = None
    """Set at retirement. False if no request is to blame: a planned stop, a lost node, or a lack
    of memory for which another setting is tried."""
    excused: bool = False
    """It counts against neither slot nor node: the cause is a prompt, or has been remedied."""


_ROUTINE = frozenset({EngineState.STALE, EngineState.INSTALLING, EngineState.SERVING})
"""Moves between these states happen at every step, and concern no other engine."""


class Engine:
    """An engine of a slot. `in_flight` counts samples that it is generating."""

    def __init__(
        self,
        plan: SlotPlan,
        process: EngineProcess,
        client: EngineClient,
        events: EventSink,
        changes: Changes,
    ) -> None:
        self.slot, self.plan, self.group = plan.slot, plan, plan.group
        self.process, self.client = process, client
        self.name = client.name
        self.source = f"{self.name}@{_incarnation_id(process)}"
        self.convicted = False
        """It has computed wrong log-probs."""
        self._machine = StateMachine(self.name, events)
        self._pool_changes, self.changes = changes, changes.scope()
        self.role = EngineRole.ACTIVE
        self.joins: RefillGate | None = None
        """Decides when it may take a version. None means at once."""
        self.was_up = False
        """It was adopted and had already finished starting."""
        self.unproved = process.adopted
        """It was adopted, and its weights have not been verified yet."""
        self.same_layout = True
        """Its dtype and sharding match those that the exact checksums assume."""
        self.version: int | None = None
        self.has_served = False
        self.install_failures = 0  # in a row
        self.damage_reports = Once()  # by version number
        self.loading: int | None = None  # version being installed: its files are needed
        self.digest: str | None = None  # model_digest of what it holds, when proved
        self.checksums = ChecksumHistory()
        self.in_flight = 0
        self.up = asyncio.Event()
        self.gone = asyncio.Event()
        self.lock = asyncio.Lock()
        """Held by an install, a health check, a drain or a profiler call, which must not
        overlap."""
        self.dead_reason = ""
        """Why it must be retired, once it was found dead. Never cleared."""
        self.aside = False
        """It stalls, so it gets no work and nobody waits for it (pulses.py). Unlike SUSPECT, this
        starts no check that could end it, and can hold in any state."""
        self.evicted = False
        """It leaves because the cluster drains a node of its unit."""
        self.checking: asyncio.Task[Any] | None = None
        """The current or last health check."""
        self.attention = asyncio.Event()
        """Wakes the prober."""
        self.progressed = asyncio.Event()
        """Set by each token, and cleared at the start of a check."""
        now = clock.now()
        self.history = HealthHistory(now, now, now)
        self.incident = Incident()

    @property
    def engines(self) -> tuple[Engine, ...]:
        """The engines that work on its requests. A pair has two."""
        return (self,)

    @property
    def state(self) -> EngineState:
        return self._machine.state

    @property
    def reason(self) -> str:
        return self._machine.reason

    @property
    def live(self) -> bool:
        """Whether it is up and is not being stopped."""
        return self.state not in (
            EngineState.STARTING,
            EngineState.DRAINING,
            EngineState.RETIRED,
        )

    def serves(self, version_number: int) -> bool:
        return self.state is EngineState.SERVING and self.version == version_number

    def move(self, new: EngineState, reason: str) -> None:
        routine = {self.state, new} <= _ROUTINE
        self._machine.transition(new, reason, version=self.version)
        self.has_served |= new is EngineState.SERVING
        now = self.history.moved_mono_s = clock.now()
        if new in (EngineState.SERVING, EngineState.STANDBY):
            self.history.progress_mono_s = self.history.watched_mono_s = now
            self._proved_healthy()
        self.attention.set()
        if new is EngineState.RETIRED:
            self.gone.set()
        (self.changes if routine else self._pool_changes).notify()

    def suspect(self, reason: str) -> None:
        """Stop routing requests to it, and check it at once."""
        if self.state in (EngineState.SERVING, EngineState.STANDBY):
            self.move(EngineState.SUSPECT, reason)
        self.attention.set()

    def clear_suspicion(self, reason: str) -> None:
        """Return to the previous state. Unlike `move`, this does not restart `first_wait`."""
        self._machine.clear_suspicion(reason)
        self.history.moved_mono_s = clock.now()
        self._pool_changes.notify()

    def set_aside(self, aside: bool) -> None:
        self.aside = aside
        self._pool_changes.notify()

    def mark_dead(self, reason: str) -> bool:
        """Have the engine retired. Returns False if it was already marked."""
        if self.dead_reason:
            return False
        self.dead_reason = reason
        self.attention.set()
        return True

    def convict(self, reason: str) -> bool:
        """Like `mark_dead`, for an engine that answers, but wrongly."""
        self.convicted = True
        return self.mark_dead(reason)

    def made_progress(self, now_s: float) -> None:
        """A token, or a finished answer, of any request is proof of life."""
        self.history.progress_mono_s = self.history.token_mono_s = now_s
        self.progressed.set()

    def answered_within(self, seconds: float) -> bool:
        """Whether it has sent a token this recently, and nothing has happened to it since."""
        since_s = max(self.history.moved_mono_s, clock.now() - seconds)
        sound = self.state is EngineState.SERVING and not self.dead_reason
        return sound and self.history.token_mono_s > since_s

    def answered_probe(self) -> None:
        self.history.progress_mono_s = clock.now()
        self._proved_healthy()

    def _proved_healthy(self) -> None:
        if self.incident.fatal is None:
            self.incident = Incident()

    def begin(self, samples: int) -> None:
        self.in_flight += samples

    def end(self, samples: int) -> None:
        self.in_flight -= samples
        self.changes.notify()

    def record(self, memory: MemoryState | None = None) -> EngineRecord:
        """The engine's stored form. `memory` overrides its current memory state."""
        now = MemoryState.RELEASED if self.client.released else MemoryState.HELD
        known = self.process.record(self.slot, self.group.name, str(self.role))
        return replace(known, up=self.was_up or self.up.is_set(), memory=memory or now)

    def to_json(self) -> dict[str, Any]:
        return {
            "slot": self.slot,
            "group": self.group.name,
            "state": str(self.state),
            "version": self.version,
            "digest": self.digest,
            "url": self.client.url,
            "reason": self.reason,
            "in_flight": self.in_flight,
            **self.process.shown,
            "node": next(iter(self.process.nodes), None),
            "nodes": self.process.nodes,
            "bootstrap_port": self.process.bootstrap_port,
            "released": bool(self.client.released),
        }


def source_of(engines: Iterable[Engine]) -> str:
    """The name in `Sample.sources` of the engines that work on one request."""
    return "+".join(engine.source for engine in engines)


def _incarnation_id(process: EngineProcess) -> str:
    """It stays the same when another serving role adopts the engine."""
    shown = process.shown
    if shown["pid"] is None:  # an external engine
        return secrets.token_hex(4)
    return f"{zlib.crc32(repr((shown['pid'], shown['start_time'])).encode()):08x}"
