"""The real serving service over fake engines, in this process."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import aiohttp
from policies import token_of, write_policy

from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.base.rpc import server
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.sections import EngineGroup, RolloutSection
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.journal.samples import GenerateRequest
from torchtitan_rl_ft.models.platform import sglang_gate
from torchtitan_rl_ft.serving.engines.environment import hosts_of
from torchtitan_rl_ft.serving.engines.groups import slot_plan
from torchtitan_rl_ft.serving.engines.launch import (
    EngineCommand,
    fingerprint,
    stream_arguments,
)
from torchtitan_rl_ft.serving.policy.weight_server import ServerSetup
from torchtitan_rl_ft.serving.routes import Routes
from torchtitan_rl_ft.serving.service import ServingService
from torchtitan_rl_ft.supervisor.launchers.base import Place, ProcessLauncher
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes
from torchtitan_rl_ft.weights.messages import PublishRequest
from torchtitan_rl_ft.weights.proof import EngineLayout

FAKE = Path(__file__).with_name("fake_sglang.py")
TOKEN = "secret"


@dataclass
class FakeCommands:
    """Starts fake engines. `faults[slot]` is a list: faults of the first start, the second, ..."""

    rollout: RolloutSection
    model: Path
    folder: RunFolder
    faults: dict[int, list[dict[str, Any]]] = field(default_factory=dict)
    starts: dict[int, int] = field(default_factory=dict)
    is_seeded: bool = True
    warm: bool = False
    outdated: bool = False
    """Engines that were started ahead of time have other settings than new ones would."""
    on_cpu = True
    reproducible = False
    routes = False

    async def prepare(
        self, slot: int, places: Sequence[Place], *, ahead: bool = False
    ) -> EngineCommand:
        start = self.starts[slot] = self.starts.get(slot, 0) + 1
        given = self.faults.get(slot, [])
        faults = given[min(start, len(given)) - 1] if given else {}
        group = slot_plan(self.rollout, slot).group
        bootstrap, nodes_port, *ports = await places[0].free_ports(2 + len(places))
        prefill, address = group.role == "prefill", places[0].address
        nodes = tuple(
            [
                *self._command(slot),
                f"--host={address}",
                f"--port={port}",
                f"--nnodes={group.nodes_per_engine}",
                f"--node-rank={node}",
                f"--dist-init-addr={address}:{nodes_port}",
                *([f"--disaggregation-bootstrap-port={bootstrap}"] if prefill else []),
            ]
            for node, port in enumerate(ports)
        )
        env = {**os.environ, "FAKE_SGLANG_FAULTS": json.dumps(faults)}
        hosts = await hosts_of(places, self.folder, None if ahead else slot, "")
        scratch = {node: host.scratch for node, host in hosts.items()}
        if ahead:
            env[sglang_gate.FOLDER_ENV] = str(scratch[""])
        url = f"http://{address}:{ports[0]}"
        return EngineCommand(
            nodes, (env,) * len(nodes), url, scratch, bootstrap if prefill else None
        )

    def use_ahead(self, slot):
        return not self.outdated, ""

    def adapt(self, slot, shortage, tries):
        return tries < 2, "a fake has two other settings"

    def started(self, slot):
        pass

    def fingerprint(self, slot: int) -> str:
        return fingerprint(self._command(slot))

    def layout(self, group: EngineGroup) -> EngineLayout:
        return EngineLayout("float32", 1, on_cpu=True)

    def seeded(self, group: EngineGroup) -> bool:
        return self.is_seeded

    def model_path(self, group: EngineGroup) -> Path:
        return Path(group.model) if group.model else self.model

    def devices(self, slot: int) -> list[int]:
        return [slot_plan(self.rollout, slot).first_device]

    def _command(self, slot: int) -> list[str]:
        group = slot_plan(self.rollout, slot).group
        command = [sys.executable, str(FAKE), f"--model-path={self.model_path(group)}"]
        if group.role in ("prefill", "decode"):
            command.append(f"--disaggregation-mode={group.role}")
        if self.rollout.placement == "colocated":
            command.append("--enable-memory-saver")
            if group.role == "frozen":
                command.append("--enable-weights-cpu-backup")
        return [*command, *stream_arguments(self.rollout)]


def key_of(engine: Any) -> dict[str, str]:
    return {"Authorization": f"Bearer {engine.process.api_key}"}


async def publish_folder(
    service: ServingService,
    step: int,
    token: str,
    path: Path,
    digest: str,
    wait: Any,
    deadline_s: float,
    permit: Callable[[], None] = lambda: None,
) -> tuple[int, list[int]]:
    """The version's number and the slots that serve it."""
    request = PublishRequest(
        step=step,
        token=token,
        path=str(path),
        manifest_digest=digest,
        wait=wait,
        deadline_s=deadline_s,
    )
    published = await service.versions.publish(request, permit)
    return published.version, published.installed


@dataclass
class Pool:
    service: ServingService
    events: EventList
    folder: RunFolder
    model: Path
    http: aiohttp.ClientSession
    commands: FakeCommands
    url: str = ""
    """Where its routes are, when they are served."""

    async def publish(
        self, step: int, *, wait: str = "all", deadline_s: float = 20.0, **policy: Any
    ) -> tuple[int, list[int]]:
        """Publish once every slot has an engine that is up, or is given up."""
        await self.until(lambda: not {"starting", "retired"} & set(self.working_states()))
        return await self._published(step, wait, deadline_s, policy)

    async def publish_to_the_rest(self, step: int, **policy: Any) -> tuple[int, list[int]]:
        """Publish, whatever slots have no engine."""
        return await self._published(step, "all", 20.0, policy)

    async def _published(
        self, step: int, wait: str, deadline_s: float, policy: dict[str, Any]
    ) -> tuple[int, list[int]]:
        path, digest = write_policy(self.folder.weights, self.model, step, **policy)
        return await self.announce(
            step, policy.get("token") or token_of(step), path, digest, wait, deadline_s
        )

    async def announce(self, *arguments: Any) -> tuple[int, list[int]]:
        return await publish_folder(self.service, *arguments)

    async def generate(self, name: str = "r", **fields: Any) -> list[Any]:
        request = {
            "request_id": name,
            "input_ids": [3, 4, 5],
            "n": 2,
            "sampling": {"max_new_tokens": 8, "ignore_eos": True},
            "seeds": None,
            "timeout_s": 20.0,
            **fields,
        }
        return await self.service.sampler.generate(GenerateRequest(**request))

    async def fault(self, slot: int, **faults: Any) -> dict[str, Any]:
        engine = self.service.pool.slots[slot].engine
        assert engine is not None
        async with self.http.post(
            engine.client.url + "/fault", json=faults, headers=key_of(engine)
        ) as r:
            return await r.json()

    async def calls(self, slot: int) -> list[tuple[float, str]]:
        engine = self.service.pool.slots[slot].engine
        assert engine is not None
        async with self.http.get(engine.client.url + "/calls", headers=key_of(engine)) as r:
            return [(at, path) for at, path in await r.json()]

    def states(self) -> list[str]:
        return [e["state"] for e in self.service.status()["engines"]]

    def working_states(self) -> list[str]:
        return [e["state"] for e in self.service.status()["engines"] if not e["given_up"]]

    def moves(self, slot: int) -> list[str]:
        """New states of a slot's engines, in order."""
        return self.moves_of(f"engine-{slot}")

    def moves_of(self, name: str) -> list[str]:
        return [
            e["new"]
            for e in self.events.events
            if e["kind"] == "transition" and e["subject"] == name
        ]

    def seen(self, kind: str, **fields: Any) -> list[dict[str, Any]]:
        return [
            e
            for e in self.events.events
            if e["kind"] == kind and all(e.get(k) == v for k, v in fields.items())
        ]

    async def until(self, predicate: Any, timeout_s: float = 15.0) -> float:
        """Seconds until `predicate()` holds."""
        start = time.monotonic()
        if not await self.service._changes.wait_until(predicate, timeout_s):
            raise AssertionError(f"not within {timeout_s} s: {self.service.status()}")
        return time.monotonic() - start


@asynccontextmanager
async def open_pool(
    run: Path,
    model: Path,
    *,
    faults: dict[int, list[dict[str, Any]]] | None = None,
    seeded: bool = True,
    warm: bool = False,
    weights: dict[str, Any] | None = None,
    parking: ParkingTimes | None = None,
    max_restarts: int = 2,
    restart_window_s: float = 600.0,
    launcher: ProcessLauncher | None = None,
    plan: ClusterPlan | None = None,
    **rollout: Any,
) -> AsyncIterator[Pool]:
    """A service over `engines` fake engines, open. With `weights`, the keys of [weights], it has
    real weight servers and its routes are served, one server per node if there is a `plan`."""
    folder = RunFolder(run)
    settings = RolloutSection(
        **{
            "engines": 2,
            "install_timeout_s": 5.0,
            "request_timeout_s": 10.0,
            "engine_start_timeout_s": 15.0,
            "cleanup_timeout": 5.0,
            "retain_ttl": 0.0,  # engines end with the process of the test
            **rollout,
        }
    )
    events = EventList()
    commands = FakeCommands(settings, model, folder, faults or {}, is_seeded=seeded, warm=warm)
    servers = None
    if weights is not None:
        section = WeightsSection(**{"memory_folder": str(run / "memory"), **weights})
        Path(section.memory_folder).mkdir(exist_ok=True)
        servers = ServerSetup(section, "session", TOKEN, model, ProcessId.current, plan)
    async with aiohttp.ClientSession() as http:
        service = ServingService(
            settings,
            folder,
            events,
            commands,
            http,
            servers=servers,
            parking=replace(
                parking or ParkingTimes.of(), max_restarts=max_restarts, window_s=restart_window_s
            ),
            launcher=launcher,
        )
        pool = Pool(service, events, folder, model, http, commands)
        await service.open()
        try:
            if servers is None:
                yield pool
                return
            routes = Routes(service, lambda: None).table()
            pool.url, runner = await server.start(server.make_app(TOKEN, routes), grace_s=0.1)
            try:
                yield pool
            finally:
                await service.close()
                await runner.cleanup()
        finally:
            await service.close()
