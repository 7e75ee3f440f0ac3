"""The time from a commit until an engine serves the new weights.

    python -m benchmarks.publish_latency [--quick] [--verify] [--out FILE]

One real SGLang engine on the CPU takes a random model of 1 GB, by turns in two ways:

* ours: the trainer's publisher casts, checks and hashes float32 weights into a real weight server,
  serving derives the exact proof, and the engine pauses, loads, proves its weights and resumes;
* bare: `save_file` to /dev/shm, of tensors that already have the engine's dtype, and then
  `/update_weights_from_disk`. Nothing is cast or verified.

The engine is in bfloat16, as on a GPU; the full run adds one in float32. Aim: ours takes at most
twice as long. The first two versions allocate the server's memory and are reported apart. The full
run takes about three minutes and 10 GB of memory.

`--part weight_handover` compares loading a file with receiving tensors.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import aiohttp
import torch
from safetensors.torch import load_file, save_file

from benchmarks.report import Aim, also_written_to, finish, margin, options, run_part

from torchtitan_rl_ft.config.derived.published import ITEM_BYTES
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.engines.launch import SGLangCommands
from torchtitan_rl_ft.events.log import EventList
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model
from torchtitan_rl_ft.rpc import server
from torchtitan_rl_ft.rpc.client import RoleClient
from torchtitan_rl_ft.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.serving.policy.weight_server import ServerSetup
from torchtitan_rl_ft.serving.routes import Routes
from torchtitan_rl_ft.serving.service import ServingService
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.publishing.publisher import PolicyPublisher, PublishSettings
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.engine_hashes import EngineHash, cpu_hash, gpu_hash
from torchtitan_rl_ft.weights.folder import copy_assets

LIMIT_S = 240.0
SECRET = "benchmark"
WARM_UP = 2
AIM = 2.0


def model_of(dtype: str) -> TinySpec:
    """Layers of Qwen3-1.7B's shape, as many as make 1 GB in `dtype`."""
    layers = 20 // ITEM_BYTES[dtype]
    return TinySpec(
        hidden_size=2048, intermediate_size=6144, layers=layers, heads=16, kv_heads=8, head_dim=128
    )


class Parameters:
    """The trainer's float32 weights."""

    def __init__(self, model: Path) -> None:
        self._tensors = {n: t.clone() for n, t in load_file(model / "model.safetensors").items()}

    def tensors(self) -> dict[str, torch.Tensor]:
        return self._tensors

    def step(self) -> None:
        for tensor in self._tensors.values():
            tensor.mul_(0.99)


@dataclass(frozen=True)
class Job:
    service: ServingService
    events: EventList
    publisher: PolicyPublisher
    parameters: Parameters

    async def ours(self, step: int) -> dict[str, float]:
        began_s = time.monotonic()
        number = await asyncio.to_thread(self.publisher.publish, Version(step, f"{step:032x}"))
        stall_s = time.monotonic() - began_s
        served = await self.service.wait_version(number - 1, LIMIT_S)
        total_s = time.monotonic() - began_s
        installs = [e for e in self.events.events if e["kind"] == "install"]
        if not served["serving"] or installs[-1]["proof"] != "exact":
            raise SystemExit(f"version {number} is not proved: {self.events.events[-5:]}")
        return {
            "ours_s": total_s,
            "trainer_stall_s": stall_s,
            "engine_load_s": installs[-1]["load_ms"] / 1e3,
            "engine_checksums_s": installs[-1]["prove_ms"] / 1e3,
        }

    async def bare(self, folder: Path, dtype: str) -> dict[str, float]:
        tensors = {n: t.to(getattr(torch, dtype)) for n, t in self.parameters.tensors().items()}
        (engine,) = self.service.pool.engines
        began_s = time.monotonic()
        await asyncio.to_thread(save_file, tensors, folder / "model.safetensors")
        write_s = time.monotonic() - began_s
        await engine.client.load(str(folder), self.service.version, True, LIMIT_S)
        total_s = time.monotonic() - began_s
        (folder / "model.safetensors").unlink()
        return {"bare_s": total_s, "bare_write_s": write_s, "bare_reload_s": total_s - write_s}


@contextlib.asynccontextmanager
async def running(run: RunFolder, model: Path, dtype: str) -> AsyncIterator[Job]:
    arguments = [f"--dtype={dtype}", "--mem-fraction-static=0.5", "--max-total-tokens=1024"]
    rollout = RolloutSection(engines=1, engine_args=arguments, retain_ttl=0.0)
    commands, events = SGLangCommands(rollout, model, run, on_cpu=True), EventList()
    session = f"benchmark-{os.getpid()}"
    setup = ServerSetup(WeightsSection(), session, SECRET, model, ProcessId.current)
    async with contextlib.AsyncExitStack() as stack:
        http = await stack.enter_async_context(aiohttp.ClientSession())
        service = ServingService(rollout, run, events, commands, http, servers=setup)
        stack.push_async_callback(service.close)
        await service.open()
        routes = Routes(service, lambda: None).table()
        url, runner = await server.start(server.make_app(SECRET, routes), grace_s=0.1)
        stack.push_async_callback(runner.cleanup)
        parameters = await asyncio.to_thread(Parameters, model)
        settings = PublishSettings("nixl", model, 1 << 28, 0, True, "float32")
        serving = RoleClient("serving", lambda: url, SECRET)
        publisher = PolicyPublisher(
            settings, cast(Any, parameters), serving, GroupLink(), run, lambda: None
        )
        stack.callback(publisher.close)
        async with asyncio.timeout(LIMIT_S):
            while not any(engine.up.is_set() for engine in service.pool.engines):
                await asyncio.sleep(0.1)
        yield Job(service, events, publisher, parameters)


async def measure(folder: Path, dtype: str, repeats: int) -> dict[str, Any]:
    model = make_tiny_model(folder / "model", 0, model_of(dtype))
    (bare := folder / "bare").mkdir()
    copy_assets(model, bare)
    rounds = []
    async with running(RunFolder(folder / "run"), model, dtype) as job:
        for step in range(WARM_UP + repeats):
            await asyncio.to_thread(job.parameters.step)
            rounds.append(await job.ours(step) | await job.bare(bare, dtype))
        assert job.service.versions.current is not None
        nbytes = job.service.versions.current.nbytes
    shutil.rmtree(folder)
    warm = rounds[WARM_UP:]
    return {
        "gigabytes": round(nbytes / 1e9, 3),
        **{key: round(statistics.median(r[key] for r in warm), 3) for key in warm[0]},
        "first_versions_s": [round(r["ours_s"], 3) for r in rounds[:WARM_UP]],
        "ratios": [round(r["ours_s"] / r["bare_s"], 3) for r in warm],
    }


def hash_gb_per_s(hash: EngineHash, threads: int) -> float:
    """How fast serving derives the checksums of stock CPU engines, or of all others."""
    data, parameters = os.urandom(1 << 25), 16
    hash([data])  # compiles
    with ThreadPoolExecutor(threads) as pool:
        began_s = time.monotonic()
        list(pool.map(hash, [[data]] * parameters))
    return round(len(data) * parameters / (time.monotonic() - began_s) / 1e9, 2)


def main() -> int:
    parser = options(__doc__)
    run_part(parser, {"weight_handover": "common.weight_paths.handover"})
    args = parser.parse_args()
    torch.set_num_threads(1)  # as in a trainer rank
    dtypes, repeats = (["bfloat16"], 5) if args.quick else (["bfloat16", "float32"], 9)
    figures: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="publish-", dir="/dev/shm") as folder:
        for dtype in dtypes:
            figures[dtype] = asyncio.run(measure(Path(folder, dtype), dtype, repeats))
    aims = {
        f"{d}: ours / bare": Aim(
            statistics.median(figures[d]["ratios"]), AIM, error=margin(figures[d]["ratios"])
        )
        for d in dtypes
    }
    figures["hash_gb_per_s"] = {
        f"{hash.__name__} x {threads}": hash_gb_per_s(hash, threads)
        for hash in (cpu_hash, gpu_hash)
        for threads in (1, 2)
    }
    with also_written_to(args.out):
        return finish("publish_latency", figures, aims, verify=args.verify)


if __name__ == "__main__":
    sys.exit(main())
