"""A role that runs as one process on each of several nodes."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Container, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from signal import Signals

from torchtitan_rl_ft.base.concurrency.tasks import race
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.supervisor.launchers.base import (
    Inspection,
    Place,
    Process,
    ProcessLauncher,
    ProcessSpec,
)

SPAN_ENV = "TORCHTITAN_RL_FT_SPAN"
END_TIMEOUT_S = 5.0


@dataclass(frozen=True)
class Span:
    """Tells a process which part of its role it is, and where the parts meet."""

    node_rank: int
    nodes: int
    address: str
    ports: list[int]
    """Two free ports at `address`, which is that of part 0."""

    @classmethod
    def from_environment(cls) -> Span | None:
        text = os.environ.get(SPAN_ENV)
        return cls(**json.loads(text)) if text else None


class SpanningProcess:
    """It ends with the first part that fails, or with the last one if none does."""

    def __init__(self, parts: Sequence[Process], successes: Container[int | None]) -> None:
        self._parts, self._successes = parts, successes
        first = parts[0]
        self.id, self.place, self.adopted = first.id, first.place, first.adopted
        self.log, self.started_mono_s = first.log, first.started_mono_s
        self._cause: Process | None = None

    @classmethod
    async def start(
        cls,
        launcher: ProcessLauncher,
        places: Sequence[Place],
        spec: ProcessSpec,
        successes: Container[int | None],
    ) -> Process:
        """Start `spec` in each place. Raises OSError, and then leaves no part running."""
        if len(places) == 1:
            return await launcher.start(places[0], spec)
        span = Span(0, len(places), places[0].address, await places[0].free_ports(2))
        starts = []
        for n, place in enumerate(places):
            env = {**spec.env, SPAN_ENV: json.dumps(asdict(replace(span, node_rank=n)))}
            log = Path(f"{spec.log.parent}.node-{n}", spec.log.name) if n else spec.log
            starts.append(launcher.start(place, replace(spec, env=env, log=log)))
        # All at once, because each may wait for the imports of its fork server.
        results = await asyncio.gather(*starts, return_exceptions=True)
        parts = [r for r in results if not isinstance(r, BaseException)]
        errors = [r for r in results if isinstance(r, BaseException)]
        if errors:
            await asyncio.gather(*(part.end(END_TIMEOUT_S) for part in parts))
            raise errors[0]
        return cls(parts, successes)

    @property
    def ended(self) -> bool:
        if self._cause is None:
            failed = [p for p in self._parts if p.ended and p.returncode not in self._successes]
            if failed or all(p.ended for p in self._parts):
                self._cause = (failed or self._parts)[0]
                self.log = self._cause.log
        return self._cause is not None

    @property
    def returncode(self) -> int | None:
        return self._cause.returncode if self.ended and self._cause else None

    @property
    def lost(self) -> str | None:
        return self._cause.lost if self.ended and self._cause else None

    async def wait(self) -> int | None:
        while not self.ended:
            await race(*(part.wait() for part in self._parts if not part.ended))
        return self.returncode

    def resume(self) -> None:
        for part in self._parts:
            part.resume()

    def signal(self, signum: Signals) -> None:
        for part in self._parts:
            part.signal(signum)

    async def inspect(self) -> Inspection:
        """Inspect all parts, and describe the first."""
        return (await asyncio.gather(*(part.inspect() for part in self._parts)))[0]

    async def end(self, timeout_s: float) -> list[ProcessId]:
        survivors = await asyncio.gather(*(part.end(timeout_s) for part in self._parts))
        return [target for part in survivors for target in part]
