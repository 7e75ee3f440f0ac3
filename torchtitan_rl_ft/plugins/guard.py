"""Admits in-process plug-in calls: logs each, runs suspects alone, refuses quarantined prompts."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Callable
from typing import Any

from torchtitan_rl_ft.plugins.call_log import CallLog
from torchtitan_rl_ft.plugins.history import PluginHistory, Suspect
from torchtitan_rl_ft.plugins.protocols import Prompt, describe_prompt
from torchtitan_rl_ft.plugins.time_limit import call_limit

Launch = Callable[[], asyncio.Future[Any]]


class Quarantined(Exception):
    """The function is known to end the process on this prompt, and was not called."""

    def __init__(self, suspect: Suspect) -> None:
        super().__init__(suspect.message)
        self.error = suspect.error


class CallGuard:
    """Python cannot stop a call that hangs, so the guard turns a hang into a crash: it ends the
    process if the event loop stands for `blocked_s` during a call, or a call lasts `stuck_s`."""

    def __init__(
        self, log: CallLog, history: PluginHistory, *, blocked_s: float, stuck_s: float
    ) -> None:
        self._log, self._history = log, history
        self._blocked_s, self._stuck_s = blocked_s, stuck_s
        self._admission = asyncio.Lock()
        self._deadlines: dict[asyncio.Future[Any], asyncio.Task[None]] = {}
        self._alone = False
        self._heartbeat: asyncio.TimerHandle | None = None

    async def start(self, function: str, prompt: Prompt, launch: Launch) -> asyncio.Future[Any]:
        """Call `launch` when it is its turn. The call lasts until the future that it returns is
        done. Raises Quarantined."""
        key = call_key(function, prompt)
        suspect = self._history.suspects.get(key, Suspect())
        if suspect.error:
            raise Quarantined(suspect)
        async with self._admission:
            while self._deadlines and (self._alone or suspect.isolated):
                await asyncio.wait(list(self._deadlines))
            self._alone = suspect.isolated
            if suspect.isolated:
                suspect.function, suspect.prompt = function, describe_prompt(prompt)
                self._history.save()
            return self._launch(key, launch)

    def close(self) -> None:
        for deadline in self._deadlines.values():
            deadline.cancel()
        self._stop_heartbeat()

    def _launch(self, key: str, launch: Launch) -> asyncio.Future[Any]:
        if not self._deadlines:
            self._beat()
        slot = self._log.begin(key)
        try:
            call = launch()
        except BaseException:
            self._release(slot)
            raise
        self._deadlines[call] = asyncio.create_task(self._abort_if_stuck(call))
        call.add_done_callback(lambda _: self._finished(call, key, slot))
        return call

    async def _abort_if_stuck(self, call: asyncio.Future[Any]) -> None:
        try:
            async with call_limit(self._stuck_s):
                await asyncio.wait([call])
        except TimeoutError:
            self._log.abort(f"no return within {self._stuck_s:g} s")

    def _finished(self, call: asyncio.Future[Any], key: str, slot: int) -> None:
        self._deadlines.pop(call).cancel()
        self._release(slot)
        if not call.cancelled():
            self._history.acquit(key)

    def _release(self, slot: int) -> None:
        self._log.end(slot)
        if not self._deadlines:
            self._stop_heartbeat()

    def _beat(self) -> None:
        self._log.arm(self._blocked_s)
        self._heartbeat = asyncio.get_running_loop().call_later(self._blocked_s / 20, self._beat)

    def _stop_heartbeat(self) -> None:
        if self._heartbeat is not None:
            self._heartbeat.cancel()
            self._heartbeat = None
            self._log.disarm()


def call_key(function: str, prompt: Prompt) -> str:
    """The same in every epoch. The index alone would confuse held-out and training prompts."""
    identity = json.dumps([function, prompt.index, prompt.text])
    return hashlib.blake2b(identity.encode(), digest_size=16).hexdigest()
