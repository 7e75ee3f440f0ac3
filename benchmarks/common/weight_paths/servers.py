"""Real weight servers under serving's scheduler, and a trainer rank that writes to the first."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import torch

from benchmarks.common.weight_paths.crew import LIMIT_S, Sample

from torchtitan_rl_ft.concurrency.changes import Changes
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.serving.policy.weight_server import ServerSetup
from torchtitan_rl_ft.serving.policy.weight_servers import WeightServers
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.publishing.uploads import Uploader
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.messages import PublishRequest, ReserveRequest

BETWEEN_S = 0.2
"""The pause between two versions. The steps of a job take longer."""

WARM_UP = 2
"""Versions that are not measured, because they allocate the two buffers of each server."""


@dataclass(frozen=True)
class Publish:
    """`stall_s` is the trainer's time to write and hash. `spread` counts from the moment that the
    first server has the version until others have verified every byte of it."""

    stall_s: float
    spread: Sample


class Nodes:
    def __init__(self, folder: Path, weights: WeightsSection, http: aiohttp.ClientSession) -> None:
        self._changes = Changes()
        shared = SimpleNamespace(
            process_launcher=LocalLauncher(),
            folder=RunFolder(folder),
            events=self,
            http=http,
            changes=self._changes,
            parking=ParkingTimes.of(),
            progress=0,
        )
        setup = ServerSetup(weights, f"benchmark-{os.getpid()}", "-", folder, ProcessId.current)
        self.servers = WeightServers(setup, cast(Any, shared))
        self.running = asyncio.create_task(self.servers.run())
        self._uploader, self._step = Uploader(GroupLink(), 1 << 28), 0
        self._held_s: list[float] = []

    def emit(self, kind: Kind, **fields: Any) -> None:
        if kind == Kind.FETCH:
            self._held_s.append(time.monotonic())

    async def publish(self, tensors: dict[str, torch.Tensor]) -> Publish:
        servers, self._step, self._held_s = self.servers, self._step + 1, []
        await self._changes.wait_until(lambda: all(s.client for s in servers.all), LIMIT_S)
        await asyncio.sleep(BETWEEN_S)
        began_s, nbytes = time.monotonic(), self._uploader.plan(tensors).image.nbytes
        uploads = await servers.reserve(ReserveRequest(self._step, nbytes, [0], LIMIT_S))
        manifest, written = self._uploader.write(tensors, Version(self._step, ""), uploads)
        stall_s = time.monotonic() - began_s
        request = PublishRequest(
            step=self._step, token="", deadline_s=LIMIT_S, manifest=manifest, uploads=written
        )
        with servers.publishing(manifest):
            await servers.commit(request, manifest, [])
            servers.current = manifest
        if not await self._changes.wait_until(
            lambda: len(self._held_s) == len(servers.all), LIMIT_S
        ):
            raise SystemExit(f"a version did not arrive: {servers.directory()}")
        written_s, first_s, *_ = self._held_s
        return Publish(stall_s, Sample(first_s - written_s, self._held_s[-1] - written_s))


@contextmanager
def running(
    folder: Path, weights: WeightsSection, tensors: dict[str, torch.Tensor], receivers: int
) -> Iterator[Callable[[], Publish]]:
    """Yields a function that publishes one more version and returns its `Publish`."""

    async def start() -> tuple[aiohttp.ClientSession, Nodes]:
        http = aiohttp.ClientSession()
        return http, Nodes(folder, replace(weights, holders=receivers + 1), http)

    async def stop() -> None:
        nodes.running.cancel()
        await asyncio.gather(nodes.running, http.close(), return_exceptions=True)

    with asyncio.Runner() as runner:
        http, nodes = runner.run(start())
        try:
            for _ in range(WARM_UP):
                runner.run(nodes.publish(tensors))
            yield lambda: runner.run(nodes.publish(tensors))
        finally:
            runner.run(stop())
            nodes.servers.remove_memory()
