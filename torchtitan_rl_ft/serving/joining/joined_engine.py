"""The life of a joined engine in the pool, from the opening of its link to its end."""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import Any, NoReturn, override

from torchtitan_rl_ft.base.concurrency.tasks import race
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.errors import ENGINE_ERRORS
from torchtitan_rl_ft.serving.engines.external import ExternalProcess
from torchtitan_rl_ft.serving.engines.groups import SlotPlan
from torchtitan_rl_ft.serving.engines.incarnation import EngineLife
from torchtitan_rl_ft.serving.engines.shared import Shared, Target
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.serving.engines.updates import Retire, update
from torchtitan_rl_ft.serving.joining.linked_client import LinkedClient
from torchtitan_rl_ft.serving.joining.messages import Bye, Held, Hello, Reason
from torchtitan_rl_ft.weights.installer import Installer
from torchtitan_rl_ft.weights.manifest import WeightsInvalid
from torchtitan_rl_ft.weights.proof import Proof

BEHIND_S = 30.0
"""How long an engine keeps its samples while its worker fetches a version."""


class JoinedEngine(EngineLife):
    """It is installed, probed and compared like the job's own engines. Its worker restarts it."""

    def __init__(self, plan: SlotPlan, client: LinkedClient, hello: Hello, shared: Shared) -> None:
        process = ExternalProcess("")
        super().__init__(Engine(plan, process, client, shared.events, shared.changes), shared)
        self.engine.role = plan.role
        self.engine.source = f"{client.name}@{hello.id[:8]}"  # a verdict outlasts a lost link
        self._client, self._host = client, hello.host
        self._dismissal: Bye | None = None

    def dismiss(self, bye: Bye) -> None:
        """End `run`, although nothing is wrong with the engine."""
        self._dismissal = bye
        self.engine.mark_dead(bye.text)

    async def serve(self) -> Bye:
        """Keep the engine up to date until it is retired, and return what to tell its worker."""
        engine = self.engine
        engine.up.set()
        self._note(f"has joined from {self._host}")
        reason = "serving ends"
        try:
            reason = await self._until_ended()
        except asyncio.CancelledError:
            self.dismiss(Bye(Reason.LOST, reason))
            raise
        finally:
            bye = self._dismissal or self._client.bye or Bye(Reason.REPLACE, reason)
            # Only a failure of the engine itself can be the fault of a prompt.
            engine.incident.fatal = bye.reason in (Reason.CRASHED, Reason.REPLACE)
            self._client.fence()
            self._report(bye)
        if engine.convicted:
            return Bye(Reason.REFUSED, f"{engine.dead_reason}: check this machine's devices")
        return bye

    def _report(self, bye: Bye) -> None:
        engine = self.engine
        if bye.reason is Reason.LEAVES:
            self._note("has left")
        elif bye.reason is Reason.REFUSED:
            self._note(f"has left, because {bye.text}")
        elif not engine.dead_reason:  # or else the fault has its event
            cause = f"{bye.text} ({self._host})"
            ev.emit(self._shared.events, ev.Fault, cause=cause, subject=engine.name)
        engine.move(EngineState.RETIRED, bye.text)

    async def _until_ended(self) -> str:
        async def until_closed() -> str:
            return (await self._client.listen()).text

        try:
            watch = self._shared.prober.watch
            return await race(until_closed(), watch(self.engine), self._keep_current())
        except Retire as e:
            return str(e)

    @override
    async def _update(self, target: Target) -> None:
        """The worker fetches the version first. Meanwhile the engine finishes its samples, and
        nobody waits for it."""
        engine, shared = self.engine, self._shared

        async def until_replaced() -> None:
            await engine.changes.wait_until(lambda: self._target is not target, math.inf)

        if engine.state is not EngineState.STALE:
            engine.move(EngineState.STALE, f"version {target.numbered.number} is required")
        held = await race(until_replaced(), self._fetched(target), self._hand_samples_back())
        if held is None or engine.state is not EngineState.STALE:
            return
        if held.checksums is not None:
            proof = Proof(target.proof.model_digest, held.checksums, target.proof.tower)
            target = Target(target.numbered, proof)
        rollout = shared.rollout
        installer = Installer(self._client, rollout.pause_mode, rollout.install_timeout_s)
        await update(engine, target, shared, installer)

    async def _fetched(self, target: Target) -> Held:
        """Never returns for a version that is damaged, or that a trainer has written to the disk
        for lack of memory."""
        proof = target.proof
        if not target.numbered.path:
            with contextlib.suppress(WeightsInvalid):
                await proof.derived()
                # The first engine to pass a witness proof is believed, so that is one of our own.
                await self._shared.changes.wait_until(lambda: proof.settled, math.inf)
                try:
                    return await self._client.hold(target.numbered)
                except ENGINE_ERRORS as e:
                    raise Retire(f"version {target.numbered.number} not fetched: {e}") from e
        return await asyncio.Future()

    async def _hand_samples_back(self) -> NoReturn:
        """The samples of an engine that is behind cannot be moved for its slowness, so end them.
        They continue elsewhere."""
        engine = self.engine
        await asyncio.sleep(engine.history.moved_mono_s + BEHIND_S - clock.now())
        if engine.in_flight:
            try:
                await self._client.abort_all(BEHIND_S)
            except ENGINE_ERRORS as e:
                raise Retire(str(e)) from e
        return await asyncio.Future()

    def _note(self, text: str) -> None:
        ev.emit(self._shared.events, ev.Note, cause=f"{self.engine.name} {text}")

    def to_json(self) -> dict[str, Any]:
        """The entry in serving's status."""
        engine = self.engine
        own = {"name": engine.name, "duty": str(engine.role), "url": None, "host": self._host}
        return engine.to_json() | own | {"restarts": 0, "given_up": False, "lent": None}
