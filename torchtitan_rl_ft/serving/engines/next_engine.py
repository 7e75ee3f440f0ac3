"""The next engine of a slot, which starts ahead of time and waits at a gate (gate.py).

It holds a CUDA context on each of the slot's GPUs, and nothing else there. A fork server could not
do this: SGLang initializes CUDA while it is imported, and spawns its schedulers.
"""

from __future__ import annotations

import asyncio

from torchtitan_rl_ft.base.concurrency.tasks import cancel_all, race, wait_up_to
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.host.stop_signal import wait_if_terminated
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.serving.engines.gate import Gate
from torchtitan_rl_ft.serving.engines.process import HERE, EngineProcess
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.supervisor.launchers.base import Needs

LOGS = ".next"
"""Follows the slot's name in the folder of these engines' logs."""


class NextEngine:
    """Only for slots on this host. If it fails, the slot starts its next engine as usual."""

    def __init__(self, slot: int, needs: Needs, shared: Shared) -> None:
        self._slot, self._name, self._needs, self._shared = slot, needs.role, needs, shared
        self._task: asyncio.Task[None] | None = None
        self._process: EngineProcess | None = None
        self._settled = asyncio.Event()  # it is warm, or will never be

    @property
    def exists(self) -> bool:
        return self._task is not None and not self._task.done()

    def start(self, *, announce: bool) -> None:
        """Start one unless it exists. With `announce`, an event says when it is warm."""
        if not self.exists:
            settled = self._settled = asyncio.Event()
            self._task = asyncio.create_task(self._keep(announce))
            self._task.add_done_callback(lambda _: settled.set())

    async def wait_until_warm(self) -> None:
        """Also returns if there is none, or if it fails. One that is not warm within the time limit
        of a start is stuck, and is ended."""
        if not self.exists:
            return
        limit_s = self._shared.rollout.engine_start_timeout_s
        await wait_up_to(self._settled.wait(), limit_s)
        if not self._settled.is_set():
            await self.discard()
            self._warn(f"was not warm within {limit_s:g} s (engine_start_timeout_s)")

    async def take(self, start_number: int) -> EngineProcess | None:
        """Hand over the engine, whose gate opens when it is resumed. Returns None if there is none,
        or if a lack of memory has changed the slot's settings. Raises OSError."""
        shared, process = self._shared, self._process
        if self.exists and process is not None and process.ended is None:
            suits, warning = shared.commands.use_ahead(self._slot)
            if warning:
                ev.emit(shared.events, ev.Warn, cause=warning, subject=self._name)
            if suits:
                shared.folder.link_log(self._name, start_number, process.main.log)
                assert self._task is not None
                self._task.cancel()
                self._process = self._task = None
                for server in process.processes:
                    server.started_mono_s = clock.real()
                return process
        await self.discard()
        return None

    async def discard(self) -> None:
        """End the engine, if there is one."""
        if self._task is not None:
            await cancel_all([self._task])
        await self._end()

    async def _keep(self, announce: bool) -> None:
        try:
            process, gate = await self._launch()
        except OSError as e:
            failure = f"cannot be started: {e}"
        else:

            async def note_arrival() -> str:
                await gate.reached.wait()
                self._settled.set()
                if announce:
                    cause = f"{self._name} has a warm replacement"
                    ev.emit(
                        self._shared.events, ev.Note, phase="warm", cause=cause, subject=self._name
                    )
                return await asyncio.Future()

            how = await race(process.wait(), note_arrival())
            await wait_if_terminated(process.returncode)
            failure = f"has ended: {how}; log: {process.main.log}"
            await self._end()
        self._warn(failure)

    def _warn(self, failure: str) -> None:
        cause = f"the engine that was started ahead of time {failure}"
        ev.emit(self._shared.events, ev.Warn, phase="warm", cause=cause, subject=self._name)

    async def _launch(self) -> tuple[EngineProcess, Gate]:
        shared, logs = self._shared, self._name + LOGS
        launcher, commands = shared.process_launcher, shared.commands
        log = shared.folder.log_file(logs, shared.folder.next_start_number(logs))
        places = await launcher.reserve(self._needs)
        command = await commands.prepare(self._slot, places, ahead=True)
        if command.warning:
            ev.emit(shared.events, ev.Warn, cause=command.warning, subject=self._name)
        process = await EngineProcess.start(
            launcher, places, command, commands.fingerprint(self._slot), log, shared.records.api_key
        )
        gate = Gate(command.scratch[HERE])
        try:
            await gate.listen()
        except (OSError, asyncio.CancelledError):
            await process.end(shared.rollout.cleanup_timeout)
            raise
        process.resume()
        process.gate, self._process = gate, process
        return process, gate

    async def _end(self) -> None:
        process = self._process
        if process is not None:
            await process.end(self._shared.rollout.cleanup_timeout)
            self._process = None
