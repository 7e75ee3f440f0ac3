"""The processes of one engine, with their scratch folders and shared memory."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from torchtitan_rl_ft.base.concurrency.tasks import race
from torchtitan_rl_ft.base.host.process import describe
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.models.platform.sglang_server import ADMIN_KEY_ENV, API_KEY_ENV
from torchtitan_rl_ft.serving.engines import workers
from torchtitan_rl_ft.serving.engines.gate import Gate
from torchtitan_rl_ft.serving.engines.launch import EngineCommand
from torchtitan_rl_ft.serving.engines.records import EngineRecord, ProcessRecord, remove_files
from torchtitan_rl_ft.serving.engines.workers import WorkerGone
from torchtitan_rl_ft.supervisor.launchers.base import (
    Place,
    PlaceLost,
    Process,
    ProcessLauncher,
    ProcessSpec,
)

HERE = ""
"""The `Place.node` of this host."""


@dataclass
class EngineProcess:
    """One server process per node, the main one first. They live and end together."""

    processes: tuple[Process, ...]
    url: str
    fingerprint: str
    scratch: Mapping[str, Path] = field(default_factory=dict)
    shared_memory: dict[str, frozenset[Path]] = field(default_factory=dict)
    """Both by node."""

    members: frozenset[ProcessId] = frozenset()
    """The processes that it was seen to have on this host."""

    bootstrap_port: int | None = None
    """The port on which decode engines reach this prefill engine."""

    admin_key: str = field(default="", repr=False)
    api_key: str = field(default="", repr=False)

    survivors: Sequence[ProcessId] = ()
    """The processes that `end` could not kill."""

    gate: Gate | None = None
    """Where an engine that was started ahead of time waits for `resume`."""

    @classmethod
    async def start(
        cls,
        launcher: ProcessLauncher,
        places: Sequence[Place],
        command: EngineCommand,
        fingerprint: str,
        log: Path,
        api_key: str,
    ) -> EngineProcess:
        """Start one process per node, each with its own log.

        The processes outlive this one, so they are held until they are recorded: see `resume`.
        Raises OSError, and then leaves none of them running.
        """
        started: list[Process] = []
        admin_key = secrets.token_urlsafe(24)
        try:
            for n, place in enumerate(places):
                spec = ProcessSpec(
                    command.nodes[n],
                    {**command.envs[n], ADMIN_KEY_ENV: admin_key, API_KEY_ENV: api_key},
                    log.with_name(f"{log.stem}-node-{n}.log") if n else log,
                    outlives_parent=True,
                    held=True,
                    leaves=[command.scratch[place.node]],
                    preload=command.preload,
                )
                started.append(await launcher.start(place, spec))
        except (OSError, asyncio.CancelledError):
            for server in started:
                server.signal(signal.SIGKILL)
            remove_files(command.scratch.get(HERE), ())
            raise
        return cls(
            tuple(started),
            command.url,
            fingerprint,
            command.scratch,
            bootstrap_port=command.bootstrap_port,
            admin_key=admin_key,
            api_key=api_key,
        )

    @classmethod
    async def adopt(
        cls, launcher: ProcessLauncher, record: EngineRecord, places: Sequence[Place]
    ) -> EngineProcess:
        """Take over an engine that another serving role started. `places` are its kept ones."""
        kept = {place.id: place for place in places}
        found = [
            await launcher.find(p.id, p.log, record.members, kept.get(p.place))
            for p in record.processes
        ]
        return cls(
            tuple(found),
            record.url,
            record.fingerprint,
            {HERE: record.scratch} if record.scratch else {},
            {HERE: record.shared_memory},
            record.members,
            record.bootstrap_port,
            record.admin_key,
            record.api_key,
        )

    def resume(self) -> None:
        for server in self.processes:
            server.resume()
        if self.gate is not None:
            self.gate.open()

    @property
    def main(self) -> Process:
        return self.processes[0]

    @property
    def id(self) -> ProcessId:
        """Valid on the host of the first place only."""
        return self.main.id

    @property
    def adopted(self) -> bool:
        return self.main.adopted

    @property
    def places(self) -> list[Place]:
        return [server.place for server in self.processes]

    @property
    def nodes(self) -> list[str]:
        """The names of its nodes. Empty for an engine on this host."""
        return [place.node for place in self.places if place.node]

    @property
    def shown(self) -> dict[str, Any]:
        """The fields for the status route."""
        return {
            "pid": self.id.pid,
            "start_time": self.id.start_time,
            "log": str(self.main.log),
        }

    @property
    def returncode(self) -> int | None:
        """The return code of the first node that has exited, if it is known."""
        return next((p.returncode for p in self.processes if p.returncode is not None), None)

    @property
    def ended(self) -> str | None:
        """How a node exited or was lost, in words, or None while all run."""
        lost = next((p.lost for p in self.processes if p.lost), None)
        if lost:
            return lost
        for n, server in enumerate(self.processes):
            if server.ended:
                how = describe(server.returncode)
                return f"node {n}: {how}" if len(self.processes) > 1 else how
        return None

    async def wait(self) -> str:
        """Wait until a node exits or is lost, and say how."""
        await race(*(p.wait() for p in self.processes))
        return self.ended or "ended"

    async def observe(self) -> None:
        """Record the engine's processes and shared memory while they can still be found. Segments
        have random names and survive SIGKILL."""
        await asyncio.gather(*map(self._observe, self.processes))

    async def _observe(self, server: Process) -> None:
        found, node = await server.inspect(), server.place.node
        self.shared_memory[node] = found.shared_memory.union(self.shared_memory.get(node, ()))
        if node == HERE:
            self.members |= {server.id, *found.members}

    async def listens(self) -> bool:
        """Whether it listens on its port. Another program may have taken the port while the engine
        was starting. Raises PlaceLost."""
        return await self.main.place.call(workers.listens, self.id, urlsplit(self.url).port)

    async def worker_gone(self) -> WorkerGone:
        """Wait until a worker process exits while the server is up. The server outlives its
        scheduler by seconds, without answering. Call this once the engine is up. Raises
        PlaceLost."""
        found = [
            (server, worker, title)
            for server in self.processes
            for worker, title in (await server.place.call(workers.titles, server.id)).items()
            if title.startswith(workers.WORKER_PREFIX)
        ]
        exits = [s.place.call(workers.exit_of, s.id, worker, title) for s, worker, title in found]
        if exits and (gone := await race(*exits)) and not self.ended:
            return gone
        return await asyncio.Future()  # never: `wait` reports the exit of a server process

    async def end(self, timeout_s: float) -> list[ProcessId]:
        """Kill all processes of the engine and remove its files. Returns the survivors. A lost
        place is not waited for: it cleans up when it answers again."""
        await self.observe()
        survivors = await asyncio.gather(*(p.end(timeout_s) for p in self.processes))
        if self.gate is not None:
            self.gate.close()
        for node, place in {place.node: place for place in self.places}.items():
            with contextlib.suppress(PlaceLost):
                await place.call(remove_files, self.scratch.get(node), self.shared_memory[node])
        self.survivors = left = sorted(set().union(*survivors), key=lambda p: p.pid)
        return left

    def record(self, slot: int, group: str, role: str) -> EngineRecord:
        return EngineRecord(
            slot=slot,
            url=self.url,
            fingerprint=self.fingerprint,
            processes=tuple(
                ProcessRecord(p.id, p.log, p.place.node, p.place.id) for p in self.processes
            ),
            members=self.members,
            scratch=self.scratch.get(HERE),
            shared_memory=self.shared_memory.get(HERE, frozenset()),
            group=group,
            bootstrap_port=self.bootstrap_port,
            duty=role,
            admin_key=self.admin_key,
            api_key=self.api_key,
        )
