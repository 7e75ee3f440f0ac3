"""The processes of one engine, with their scratch folder and shared memory."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil

from torchtitan_rl_ft.engines.launch import EngineCommand
from torchtitan_rl_ft.engines.records import EngineRecord, ProcessRecord, remove_files
from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.host.footprint import listens
from torchtitan_rl_ft.host.tasks import race
from torchtitan_rl_ft.platform.sglang_server import ADMIN_KEY_ENV
from torchtitan_rl_ft.run_folder import ProcessId
from torchtitan_rl_ft.supervisor.launchers.base import Place, Process, ProcessLauncher, ProcessSpec

WORKER_PREFIX = "sglang::"
"""The prefix of the process titles of SGLang's schedulers and detokenizers."""

SCHEDULER_PREFIX = WORKER_PREFIX + "scheduler"
DETOKENIZER_PREFIX = WORKER_PREFIX + "detokenizer"


@dataclass(frozen=True)
class WorkerGone:
    """An SGLang worker process has exited while the server process is up."""

    title: str
    pid: int
    returncode: int | None

    def __str__(self) -> str:
        how = f"{self.title} (pid {self.pid}) ended"
        if self.returncode is not None:
            how += f" ({process.describe(self.returncode)})"
        return f"{how}, the server process is up"


@dataclass
class EngineProcess:
    """One server process per node, the main one first. They live and end together."""

    processes: tuple[Process, ...]
    url: str
    fingerprint: str
    scratch: Path
    members: frozenset[ProcessId] = frozenset()
    shared_memory: frozenset[Path] = frozenset()
    bootstrap_port: int | None = None
    """The port on which decode engines reach this prefill engine."""

    admin_key: str = field(default="", repr=False)

    @classmethod
    async def start(
        cls,
        launcher: ProcessLauncher,
        places: Sequence[Place],
        command: EngineCommand,
        fingerprint: str,
        log: Path,
    ) -> EngineProcess:
        """Start one process per node, each with its own log.

        The processes outlive this one, so they are held until they are recorded: see `resume`.
        Raises OSError, and then leaves none of them running.
        """
        nodes: list[Process] = []
        key = secrets.token_urlsafe(24)
        env = {**command.env, ADMIN_KEY_ENV: key}
        try:
            for node, (place, argv) in enumerate(zip(places, command.nodes, strict=True)):
                file = log.with_name(f"{log.stem}-node-{node}.log") if node else log
                spec = ProcessSpec(argv, env, file, outlives_parent=True, held=True)
                nodes.append(await launcher.start(place, spec))
        except OSError:
            for started in nodes:
                started.signal(signal.SIGKILL)
            raise
        return cls(
            tuple(nodes),
            command.url,
            fingerprint,
            command.scratch,
            bootstrap_port=command.bootstrap_port,
            admin_key=key,
        )

    @classmethod
    async def adopt(cls, launcher: ProcessLauncher, record: EngineRecord) -> EngineProcess:
        """Take over an engine that another serving role started."""
        return cls(
            tuple([await launcher.find(p.id, p.log, record.members) for p in record.processes]),
            record.url,
            record.fingerprint,
            record.scratch,
            record.members,
            record.shared_memory,
            record.bootstrap_port,
            record.admin_key,
        )

    def resume(self) -> None:
        for node in self.processes:
            node.resume()

    @property
    def main(self) -> Process:
        return self.processes[0]

    @property
    def id(self) -> ProcessId:
        return self.main.id

    @property
    def adopted(self) -> bool:
        return self.main.adopted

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
        """How a node exited, in words, or None while all run."""
        for node, root in enumerate(self.processes):
            if root.ended:
                how = process.describe(root.returncode)
                return f"node {node}: {how}" if len(self.processes) > 1 else how
        return None

    async def wait(self) -> str:
        """Wait until a node exits, and say how."""
        await race(*(p.wait() for p in self.processes))
        return self.ended or "ended"

    async def observe(self) -> None:
        """Record the engine's processes and shared memory while they can still be found. Segments
        have random names and survive SIGKILL."""
        for node in self.processes:
            found = await node.inspect()
            self.members |= {node.id, *found.members}
            self.shared_memory |= found.shared_memory

    def listens(self) -> bool:
        """Whether an observed member listens on the engine's port. Another program may have taken
        the port while the engine was starting."""
        port = urlsplit(self.url).port
        assert port is not None
        return any(listens(member, port) for member in self.members)

    async def worker_gone(self) -> WorkerGone:
        """Wait until a worker process exits while the server is up. The server outlives its
        scheduler by seconds, without answering. Call this once the engine is up."""

        async def exit_of(worker: ProcessId, title: str) -> WorkerGone:
            return WorkerGone(title, worker.pid, await process.wait_gone(worker))

        if workers := await asyncio.to_thread(self._workers):
            gone = await race(*(exit_of(*worker) for worker in workers))
            if all(p.id.alive() for p in self.processes):
                return gone
        return await asyncio.Future()  # never: `wait` reports the exit of a server process

    def _workers(self) -> list[tuple[ProcessId, str]]:
        """The living worker processes and their titles."""
        below = [p for root in self.processes for p in process.descendants(root.id)]
        titles = ((p, _title(p)) for p in below)
        return [(p, title.split()[0]) for p, title in titles if title.startswith(WORKER_PREFIX)]

    def work(self) -> tuple[float | None, int | None]:
        """The seconds that the schedulers were runnable, and how often the detokenizers ran. Each
        is None if there is no such process."""
        schedulers, detokenizers = [], []
        for member in self.members:
            title = _title(member)
            if title.startswith(WORKER_PREFIX) and (done := process.scheduled(member)):
                if title.startswith(SCHEDULER_PREFIX):
                    schedulers.append(done[0])
                elif title.startswith(DETOKENIZER_PREFIX):
                    detokenizers.append(done[1])
        return sum(schedulers) if schedulers else None, sum(detokenizers) if detokenizers else None

    def compiling(self) -> bool:
        """Whether it runs ninja, as SGLang and FlashInfer do at the first use of a GPU kernel."""
        below = (p for root in self.processes for p in process.descendants(root.id))
        return any(Path(_title(p).partition(" ")[0]).name == "ninja" for p in below)

    def stopped(self) -> list[str]:
        """Processes that a signal has stopped."""
        found = []
        for member in sorted(self.members, key=lambda m: m.pid):
            with contextlib.suppress(psutil.NoSuchProcess):
                if psutil.Process(member.pid).status() == psutil.STATUS_STOPPED:
                    title = _title(member)
                    name = title.split()[0] if title.startswith(WORKER_PREFIX) else "its server"
                    found.append(f"{name} (pid {member.pid})")
        return found

    async def end(self, timeout_s: float) -> list[ProcessId]:
        """Kill all processes of the engine and remove its files. Returns the survivors."""
        await self.observe()
        survivors = await asyncio.gather(*(p.end(timeout_s) for p in self.processes))
        await asyncio.to_thread(remove_files, self.scratch, self.shared_memory)
        return sorted(set().union(*survivors), key=lambda p: p.pid)

    def record(self, slot: int, group: str, duty: str) -> EngineRecord:
        return EngineRecord(
            slot=slot,
            url=self.url,
            fingerprint=self.fingerprint,
            processes=tuple(ProcessRecord(p.id, p.log) for p in self.processes),
            members=self.members,
            scratch=self.scratch,
            shared_memory=self.shared_memory,
            group=group,
            bootstrap_port=self.bootstrap_port,
            duty=duty,
            admin_key=self.admin_key,
        )


def _title(member: ProcessId) -> str:
    """The process title, or "" if the process is gone."""
    try:
        return " ".join(psutil.Process(member.pid).cmdline())
    except psutil.NoSuchProcess:
        return ""
