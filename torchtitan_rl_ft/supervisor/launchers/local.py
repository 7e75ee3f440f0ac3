"""The launcher that runs every process on this host, as a child of the caller."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import time
from collections.abc import Callable, Hashable, Iterable, Sequence
from pathlib import Path
from signal import Signals
from typing import Any

from torchtitan_rl_ft.base.host import oom_kills, ports, process
from torchtitan_rl_ft.base.host.footprint import mapped_shared_memory, waits_in_kernel
from torchtitan_rl_ft.base.host.forking.client import ForkServer
from torchtitan_rl_ft.base.host.forking.early import EarlyStart, take_server
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.base.session_folder import boot_s
from torchtitan_rl_ft.supervisor.launchers.base import (
    Inspection,
    Needs,
    Place,
    Preload,
    Process,
    ProcessSpec,
)

RELEASE_TIMEOUT_S = 5.0

FORK_SERVER_LOGS = "fork-server"
"""The folder for the logs of fork servers, beside those of the roles."""


class LocalProcess:
    """`child` is None for an adopted process."""

    lost: str | None = None

    def __init__(
        self,
        place: Place,
        target: ProcessId,
        log: Path,
        child: process.Child | None = None,
        members: Iterable[ProcessId] = (),
    ) -> None:
        self.place, self.id, self.log, self._child = place, target, log, child
        self.adopted = child is None
        age_s = boot_s() - target.start_time
        self.started_mono_s = child.started_mono_s if child else time.monotonic() - age_s
        self.cleaned_up = False
        """True once `end` has left no survivors."""
        self._members = {target, *members}
        self._has_exited = False

    @property
    def ended(self) -> bool:
        if self._child:
            return self.returncode is not None
        return self._has_exited or not self.id.alive()

    @property
    def returncode(self) -> int | None:
        return self._child.returncode if self._child else None

    async def wait(self) -> int | None:
        if self._child:
            return await self._child.wait()
        if not self.ended:
            await process.wait_exit(self.id)
            self._has_exited = True
        return None

    def resume(self) -> None:
        if self._child:
            self._child.resume()

    def signal(self, signum: Signals) -> None:
        process.kill(self.id, signum)

    async def inspect(self) -> Inspection:
        found = await asyncio.to_thread(_inspect, self.id, frozenset(self._members))
        self._members = {p for p in self._members | found.members if p.alive()}
        return found

    async def end(self, timeout_s: float) -> list[ProcessId]:
        deadline_s = time.monotonic() + timeout_s
        survivors = await process.kill_sessions([self.id], deadline_s, self._members)
        self.resume()  # closes the pipe of a held process
        if not survivors:
            await self.wait()
            self.cleaned_up = True
        return survivors


def _inspect(root: ProcessId, known: frozenset[ProcessId]) -> Inspection:
    members = frozenset(p for p in known if p.alive()).union(process.descendants(root))
    pids = [p.pid for p in members if not waits_in_kernel(p.pid)]
    return Inspection(members, frozenset(m for pid in pids for m in mapped_shared_memory(pid)))


async def call_here(function: Callable[..., Any], *args: Any) -> Any:
    if inspect.iscoroutinefunction(function):
        return await function(*args)
    return await asyncio.to_thread(function, *args)


class LocalPlace:
    heard_mono_s = 0.0
    gpus: Sequence[str] = ()

    def __init__(self, role: str = "") -> None:
        self.id, self.role, self.node, self.address = "", role, "", ports.HOST
        self.lost: str | None = None
        self.draining = asyncio.Event()
        self.processes: list[LocalProcess] = []
        """The processes that end with this place."""

    def blame(self, part: str, cause: str) -> None:
        """There is no other host to move to."""

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        return await call_here(function, *args)

    async def free_ports(self, count: int) -> list[int]:
        return ports.free_ports(count)


class LocalLauncher:
    """Use it from the main thread: the kernel ties a child to the thread that started it."""

    def __init__(
        self,
        forks: ForkServer | None = None,
        warn: Callable[[str], object] | None = None,
        early: EarlyStart | None = None,
    ) -> None:
        """`forks` is the server for processes without a `preload`. `warn` is told when the server
        of a `preload` fails. `early` becomes the first other process that is not held."""
        self._forks, self._warn, self._early = forks, warn, early
        self._servers: dict[Hashable, tuple[ForkServer, asyncio.Task[None]]] = {}
        self._server_of_role: dict[str, Hashable] = {}

    async def reserve(self, needs: Needs) -> list[Place]:
        return [LocalPlace(needs.role) for _ in range(needs.nodes)]

    async def may_reuse(self, places: Sequence[Place], needs: Needs) -> bool:
        return True

    def assign(self, places: Sequence[Place], needs: Needs) -> None:
        pass

    def has_better(self, places: Sequence[Place], needs: Needs) -> bool:
        return False

    async def kept(self) -> list[Place]:
        return []

    async def release(self, places: Iterable[Place]) -> None:
        left = [p for place in places for p in _local(place).processes if not p.cleaned_up]
        await asyncio.gather(*(p.end(RELEASE_TIMEOUT_S) for p in left))

    async def start(self, place: Place, spec: ProcessSpec) -> Process:
        oom_kills.watch()
        own = _local(place)
        child = None
        forks = self._server(spec.preload, spec) if spec.preload else self._forks
        if forks:
            child = await forks.fork(
                spec.argv,
                log=spec.log,
                env=spec.env,
                outlives_parent=spec.outlives_parent,
                held=spec.held,
            )
        elif self._early is not None and not spec.held:
            child = self._early.become(
                spec.argv, log=spec.log, env=spec.env, outlives_parent=spec.outlives_parent
            )
        child = child or process.spawn(
            spec.argv,
            log=spec.log,
            env=spec.env,
            outlives_parent=spec.outlives_parent,
            held=spec.held,
        )
        started = LocalProcess(place, child.id, spec.log, child)
        if not spec.outlives_parent:
            own.processes = [*(p for p in own.processes if not p.cleaned_up), started]
        return started

    async def find(
        self,
        target: ProcessId,
        log: Path,
        members: Iterable[ProcessId] = (),
        place: Place | None = None,
    ) -> Process:
        return LocalProcess(place or LocalPlace(), target, log, members=members)

    async def end_fork_servers(self) -> None:
        """Without this call, they end with the event loop or the process."""
        tasks = [task for _, task in self._servers.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _server(self, preload: Preload, spec: ProcessSpec) -> ForkServer:
        env, logs = preload.env(spec.env), spec.log.parent
        log = logs.parent / FORK_SERVER_LOGS / f"{logs.name}.log"

        def warn(problem: str) -> None:
            with contextlib.suppress(OSError), log.open("a") as out:  # a full disk
                print(f"torchtitan: warning: the fork server {problem}", file=out)
                if self._warn is not None:
                    self._warn(problem)

        key = self._server_of_role[logs.name] = (*preload.argv, frozenset(env.items()))
        for unused in self._servers.keys() - self._server_of_role.values():
            self._servers.pop(unused)[1].cancel()  # a kept place may get another job's settings
        if key not in self._servers:
            begun = take_server(preload.argv, env, log)
            server = ForkServer(preload.argv, env, lambda: log, warn, begun)
            self._servers[key] = server, asyncio.create_task(server.run())
        return self._servers[key][0]


def _local(place: Place) -> LocalPlace:
    assert isinstance(place, LocalPlace), "the place belongs to another launcher"
    return place
