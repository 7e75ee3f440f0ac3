"""Watches the event log for the next completed step."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from torchtitan_rl_ft.events.jsonl import JsonlTail
from torchtitan_rl_ft.events.log import Kind, read_event

_POLL_S = 0.25


class FirstCommit:
    """Detects the first commit of `group` after this object was created. An empty `group` matches
    all groups. In a job without trainers, a sealed batch counts instead."""

    def __init__(self, events: Path, group: str, *, trainers: bool = True) -> None:
        self._group = group
        self._wanted = (Kind.PHASE, "report") if trainers else (Kind.SEAL, None)
        self._tail = JsonlTail(events, from_end=True, parse=read_event)
        self._since_mono_s = time.monotonic()
        self._seen = False

    def seen(self) -> bool:
        self._seen = self._seen or any(
            self._group in ("", line.get("name"))
            and (line.get("kind"), line.get("phase")) == self._wanted
            and line.get("mono_s", 0.0) >= self._since_mono_s
            for line in self._tail.read()
        )
        return self._seen

    async def wait(self) -> None:
        while not self.seen():
            await asyncio.sleep(_POLL_S)
