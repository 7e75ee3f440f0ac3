"""Measures the control work of updates, and prints JSON: `python -m MODULE WARM_UP TRIALS`."""

from __future__ import annotations

import asyncio
import gc
import heapq
import json
import math
import pickle
import sys
import tempfile
import time
from concurrent.futures import Executor, ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import msgspec
import numpy as np
import psutil

from benchmarks.real_size.large import model, sparse_server
from benchmarks.real_size.load import GPUS_PER_NODE

from policies import tiny_model
from serving_pool import TOKEN, FakeCommands, Pool, open_pool
from torchtitan_rl_ft.base.rpc.client import RoleClient, call
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.serving.policy import weight_server
from torchtitan_rl_ft.serving.policy.weight_server import WeightServer
from torchtitan_rl_ft.trainer.publishing import uploads
from torchtitan_rl_ft.weights.messages import PublishRequest, ReserveRequest
from torchtitan_rl_ft.weights.proof import EngineLayout
from torchtitan_rl_ft.weights.server.launch import ServerSettings
from torchtitan_rl_ft.weights.server.messages import Commit
from torchtitan_rl_ft.weights.shard_writer import Written

WRITERS = model.GROUP_RANKS // GPUS_PER_NODE
NODES = WRITERS + model.ENGINES * model.ENGINE_RANKS // GPUS_PER_NODE
QUIET_S = 4.0
SETTLE_S = 2.0
"""For the last work of a start or an update, which must not count as idle."""

LIMIT_S = 3600.0
"""For every wait, because 25 busy processes share this machine."""


def publish(url: str, step: int) -> float:
    """As the first rank of a group. Returns its CPU time, without that of writing its shards."""
    image, serving = model.image(), RoleClient("serving", lambda: url, TOKEN)
    own, *others = (Written(chunks, []) for chunks in model.chunks_by_rank(str(step)))
    sent = [pickle.dumps((written, "")) for written in others]
    del others
    link = Mock(rank=0, gather=lambda value: [*map(pickle.loads, [pickle.dumps(value), *sent])])
    uploader = uploads.Uploader(link, 0)
    uploader.plan, uploader._map = Mock(return_value=Mock(image=image)), Mock()
    began_s, nodes = time.thread_time(), [r // GPUS_PER_NODE for r in range(model.GROUP_RANKS)]
    reserved = call(serving, ReserveRequest(step, image.nbytes, nodes, LIMIT_S), LIMIT_S)
    with patch.object(uploads, "write_shards", return_value=own):
        manifest, written = uploader.write({}, Version(step, ""), reserved)
    fields = {"manifest": manifest, "uploads": written, "verify_later": True}
    call(serving, PublishRequest(step=step, token="", deadline_s=LIMIT_S, **fields), LIMIT_S)
    return time.thread_time() - began_s


def cpu_s(server: WeightServer) -> float:
    return sum(psutil.Process(server.process.id.pid).cpu_times()[:2])


def logged(server: WeightServer, word: str) -> list[int]:
    lines = map(str.split, server.process.log.read_text().splitlines())
    return [int(line[1]) for line in lines if line[:1] == [word]]


async def update(pool: Pool, trainer: Executor, step: int) -> dict[str, Any]:
    """Publish one version, and wait until all nodes with engines hold it."""
    servers, plain_call = pool.service.weight_servers.all, WeightServer.call
    rounds: list[list[float]] = []  # the CPU times of commits that were under way together
    committing: set[WeightServer] = set()

    async def watched_call(server: WeightServer, request: Any, *rest: Any) -> Any:
        if not (isinstance(request, Commit) and request.chunks):
            return await plain_call(server, request, *rest)
        if not committing:
            rounds.append([])
        committing.add(server)
        before_s, answer = cpu_s(server), await plain_call(server, request, *rest)
        rounds[-1].append(cpu_s(server) - before_s)
        committing.remove(server)
        return answer

    def counters() -> np.ndarray:
        words = sparse_server.HASHED, sparse_server.REGISTERED
        return np.array([[sum(logged(server, word)) for word in words] for server in servers])

    def clocks(opening: bool) -> np.ndarray:
        """Reading the servers' clocks is work of this process, so it lies outside the window."""
        own = time.monotonic(), time.process_time()
        nodes = [cpu_s(server) for server in servers]
        return np.array([*((time.monotonic(), time.process_time()) if opening else own), *nodes])

    # Pings and polls go on without an update, and this machine takes longer for it than 25 would.
    before = counters()
    quiet = clocks(opening=True)
    await asyncio.sleep(QUIET_S)
    idle = clocks(opening=False) - quiet
    idle, began = idle / idle[0], clocks(opening=True)
    with patch.object(WeightServer, "call", watched_call):
        trainer_s = await asyncio.wrap_future(trainer.submit(publish, pool.url, step))
        while len(pool.seen("fetch", step=step)) < NODES - WRITERS or pool.service.version < step:
            await asyncio.sleep(0.5)
        await asyncio.sleep(SETTLE_S)
    spent, (hashed, registered) = clocks(opening=False) - began, (counters() - before).T
    _, serving_s, *node_s = spent - idle * spent[0]
    assert not (troubles := pool.seen("warn") + pool.seen("exit")), troubles
    control = {
        "the trainer builds and sends the manifest": trainer_s,
        "serving parses it and schedules the transfers": serving_s,
        "the writers' nodes commit": sum(map(max, rounds)),
        "the busiest engine node receives and relays": max(node_s[WRITERS:]),
    }
    versions = model.image().nbytes
    return {
        "control_s": control,
        "hashed": max(hashed) / versions,
        "registered": sum(registered) / versions,
    }


def spread_factor(pool: Pool) -> float:
    """How long the real scheduler takes to reach all nodes over ideal links, in units of one
    node's time to receive a version. This uses up the pool."""
    servers = pool.service.weight_servers
    manifest, transfers = servers.current, servers._transfers
    for server in servers.all[WRITERS:]:
        copy = server.holds(manifest.digest)
        copy.chunks, copy.complete = copy.chunks - copy.chunks, False
    getattr(transfers, "_registering", set()).clear()
    now, ends = 0, []
    while True:
        for index, server in enumerate(servers.all):
            if server not in transfers.running and (transfer := transfers._next(server)):
                transfers.running[server] = transfer
                heapq.heappush(ends, (now + manifest.bytes_in(transfer.chunks), index))
        if not ends:
            return now / manifest.nbytes
        now, index = heapq.heappop(ends)
        copy = servers.all[index].copy_of(manifest.digest)
        copy.chunks |= transfers.running.pop(servers.all[index]).chunks


async def measure(warm_up: int, trials: int) -> dict[str, Any]:
    def command(settings: ServerSettings) -> list[str]:
        return sparse_server.command(math.inf, msgspec.json.encode(settings).decode())

    weights = {"holders": NODES, "stall_timeout_s": LIMIT_S, "fetch_timeout_s": LIMIT_S}
    weights["ucx_devices"] = "lo"  # sparse_server.py stands in for NIXL
    layout = EngineLayout("bfloat16", model.ENGINE_RANKS, on_cpu=False)
    with (
        tempfile.TemporaryDirectory(prefix="large_job_") as folder,
        ProcessPoolExecutor(1, get_context("spawn"), gc.disable) as trainer,  # as TorchTitan does
        patch.object(ServerSettings, "command", property(command)),
        patch.object(FakeCommands, "layout", return_value=layout),
        patch.object(WeightServer, "responsive", True),
        patch.object(weight_server, "SILENT_LIMIT_S", LIMIT_S),
    ):
        assets = tiny_model(Path(folder, "model"))
        async with open_pool(Path(folder), assets, weights=weights, engines=0) as pool:
            servers = pool.service.weight_servers.all
            for server in servers[:WRITERS]:
                server.has_engines = False
            await pool.until(lambda: all(server.client for server in servers), LIMIT_S)
            gc.freeze()  # as the serving role does
            await asyncio.sleep(SETTLE_S)
            found = [await update(pool, trainer, 1 + n) for n in range(warm_up + trials)]
            return {"trials": found[warm_up:], "spread_factor": spread_factor(pool)}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(measure(*map(int, sys.argv[1:])))))
