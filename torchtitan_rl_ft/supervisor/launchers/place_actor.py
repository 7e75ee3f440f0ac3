"""The part of a place that runs on its node: it starts the place's processes and reports on them.

The caller repeats a request whose answer was lost, so every method is idempotent.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from signal import Signals
from typing import Any

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.concurrency.tasks import in_background
from torchtitan_rl_ft.base.host.local_folder import private_folder
from torchtitan_rl_ft.base.host.memory import HELD_MEMORY_ENV, HeldMemory
from torchtitan_rl_ft.base.host.network import ADDRESS_ENV, interface_of
from torchtitan_rl_ft.base.liveness.device_claims import revoke_claims
from torchtitan_rl_ft.base.run_folder import LIVE_ENV, ProcessId, RunFolder
from torchtitan_rl_ft.base.storage.board import BOARD_ENV, Board
from torchtitan_rl_ft.supervisor.launchers import file_sync
from torchtitan_rl_ft.supervisor.launchers.base import Inspection, Process, ProcessSpec
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher, LocalPlace

FORWARDED = (
    "TORCH",
    "PYTORCH_",
    "NCCL_",
    "GLOO_",
    "SGLANG_",
    "HF_",
    "TOKENIZERS_",
    "OMP_",
    "OTEL_",
    "WANDB_",
    "PYTHONUNBUFFERED",
    "PYTHONFAULTHANDLER",
    "no_proxy",
)
"""Prefixes of the variables that processes on other nodes inherit from the job. All others come
from the node."""


@dataclass(frozen=True)
class Start:
    """A `ProcessSpec` without what belongs to the caller's host."""

    key: str
    spec: ProcessSpec
    unset: frozenset[str]
    python: str

    @classmethod
    def of(cls, key: str, spec: ProcessSpec) -> Start:
        env = {k: v for k, v in spec.env.items() if k.startswith(FORWARDED) or os.getenv(k) != v}
        unset = frozenset(os.environ.keys() - spec.env.keys())
        return cls(key, replace(spec, env=env), unset, sys.executable)

    def here(self, argv: Sequence[str]) -> list[str]:
        """`argv` with this host's interpreter in place of the caller's."""
        return [sys.executable if argv[0] == self.python else argv[0], *argv[1:]]


@dataclass(frozen=True)
class Identity:
    role: str
    node: str
    node_id: str
    address: str
    devices: int = 0
    """How many devices the place holds in Ray."""

    gpus: tuple[str, ...] = ()
    """Their ids, if they are GPUs and the actor has started."""

    shared: tuple[str, ...] = ()
    """The devices of colocated engines that it uses besides."""


@dataclass(frozen=True)
class PlaceSetup:
    identity: Identity
    keep_s: float | None
    """The place ends after this long without a poll. None: it ends with its creator."""

    env: Mapping[str, str]
    """Applies to all of its processes."""

    def with_gpus(self, ids: Iterable[object]) -> PlaceSetup:
        """The setup of an actor to which Ray has given these GPUs."""
        identity = replace(self.identity, gpus=tuple(map(str, ids)))
        visible = ",".join(identity.shared + identity.gpus)
        return replace(self, identity=identity, env={"CUDA_VISIBLE_DEVICES": visible, **self.env})


@dataclass(frozen=True)
class Status:
    """The answer to `PlaceActor.poll`."""

    mono_s: float
    held_s: float
    """How long the answer was held back."""

    exited: dict[ProcessId, int | None]
    report: file_sync.Report | None


class PlaceActor:
    def __init__(self, setup: PlaceSetup, exit: Callable[[], object]) -> None:
        """`exit` ends the actor."""
        self._identity, self._keep_s, self._env = setup.identity, setup.keep_s, setup.env
        self._exit = exit
        # For memory snapshots, which must end with their job.
        self._held = HeldMemory() if setup.keep_s is None else None
        self._launcher, self._place = LocalLauncher(), LocalPlace()
        self._live = RunFolder(private_folder())
        self._leaves = {self._live.path, Board.of(self._live.path).path}
        self._started: dict[str, asyncio.Task[ProcessId]] = {}
        self._processes: dict[ProcessId, Process] = {}
        self._changes = Changes()
        self._expiry: asyncio.TimerHandle | None = None
        self._closed = False

    async def identify(self) -> Identity:
        self._renew()
        return self._identity

    async def poll(
        self, running: list[ProcessId], wait_s: float, notice: file_sync.Notice | None
    ) -> Status:
        """Renew the place. Answers after `wait_s`, or as soon as one of `running` has exited."""
        began_s = time.monotonic()
        self._renew()
        self._receive(notice)
        await self._changes.wait_until(lambda: bool(self._exited(running)), wait_s)
        exited = self._exited(running)  # before the report, which so has their last events
        report = None if notice is None else file_sync.report(self._live, notice.events_offset)
        now_s = time.monotonic()
        return Status(now_s, now_s - began_s, exited, report)

    async def start(self, start: Start, notice: file_sync.Notice | None) -> ProcessId:
        """Raises OSError."""
        if start.key not in self._started:
            self._receive(notice)
            self._leaves.update(start.spec.leaves)
            # The request may be repeated while this waits for a fork server.
            self._started[start.key] = asyncio.create_task(self._start(self._localize(start)))
        return await self._started[start.key]

    async def _start(self, spec: ProcessSpec) -> ProcessId:
        process = await self._launcher.start(self._place, spec)
        self._processes[process.id] = process
        in_background(process.wait()).add_done_callback(lambda _: self._changes.notify())
        return process.id

    async def age_s(self, target: ProcessId) -> float | None:
        """How long a process has been running. None if it is not."""
        process = self._processes.get(target)
        if process is None or process.ended:
            return None
        return time.monotonic() - process.started_mono_s

    async def resume(self, target: ProcessId) -> None:
        process = self._processes.get(target)
        if process:
            process.resume()

    async def signal(self, target: ProcessId, signum: Signals) -> None:
        process = self._processes.get(target)
        if process:
            process.signal(signum)

    async def inspect(self, target: ProcessId) -> Inspection:
        process = self._processes.get(target)
        if process is None:
            return Inspection(frozenset(), frozenset())
        found = await process.inspect()
        self._leaves |= found.shared_memory
        return found

    async def end(self, target: ProcessId, timeout_s: float) -> list[ProcessId]:
        process = self._processes.get(target)
        survivors = await process.end(timeout_s) if process else []
        if survivors:
            revoke_claims(self._live)
        return survivors

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        return await self._place.call(function, *args)

    async def close(self) -> None:
        """End all processes and remove their files."""
        for starting in self._started.values():
            starting.cancel()
        await self._launcher.end_fork_servers()
        await asyncio.gather(*map(self.inspect, self._processes))
        await self._launcher.release([self._place])
        self._closed = True
        if self._held is not None:
            self._held.close()
            self._held = None
        for path in self._leaves:
            shutil.rmtree(path, ignore_errors=True)
            with contextlib.suppress(OSError):
                path.unlink()

    def _receive(self, notice: file_sync.Notice | None) -> None:
        """Polls continue until the actor is killed, and must not recreate its folder."""
        if notice is not None and not self._closed:
            file_sync.receive_notice(self._live, notice)

    def _exited(self, running: list[ProcessId]) -> dict[ProcessId, int | None]:
        return {p: self._processes[p].returncode for p in running if self._processes[p].ended}

    def _localize(self, start: Start) -> ProcessSpec:
        """The process is bound to this actor, which is what may outlive the caller."""
        address, spec = self._identity.address, start.spec
        interface = interface_of(address) or "lo"
        env = {"GLOO_SOCKET_IFNAME": interface}
        env |= {k: v for k, v in os.environ.items() if k not in start.unset}
        env |= {**spec.env, **self._env, ADDRESS_ENV: address, LIVE_ENV: str(self._live.path)}
        env |= self._held.env if self._held else {HELD_MEMORY_ENV: ""}
        env[BOARD_ENV] = str(Board.of(self._live.path).path)
        if spec.preload is not None:
            spec = replace(spec, preload=replace(spec.preload, argv=start.here(spec.preload.argv)))
        with spec.log.open("a") as log:
            print(f"torchtitan: running on node {self._identity.node} ({address})", file=log)
        return replace(spec, argv=start.here(spec.argv), env=env, outlives_parent=False)

    def _renew(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        if self._keep_s is not None:
            loop = asyncio.get_running_loop()
            self._expiry = loop.call_later(self._keep_s, lambda: in_background(self._expire()))

    async def _expire(self) -> None:
        await self.close()
        self._exit()
