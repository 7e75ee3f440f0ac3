"""A standby trainer: a process that waits until the supervisor promotes it to replace a group.

It waits at one of three stages: IMPORTED (only libraries are loaded), WARM (it also has a CUDA
context and a compiler that has run) or BUILT (model, optimizer and the process group of its ranks
exist). Rank 0 receives the promotion over HTTP. The other ranks wait on a store, because a
collective would time out.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from datetime import timedelta

import msgspec
import torch.distributed as dist
from aiohttp import web

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventLog
from torchtitan_rl_ft.base.host.network import own_address
from torchtitan_rl_ft.base.rpc import server
from torchtitan_rl_ft.base.run_folder import (
    REPLICA_ENV,
    RUN_ENV,
    STANDBY_ENV,
    STANDBY_PORT_ENV,
    START_NUMBER_ENV,
    RunFolder,
    start_count,
)
from torchtitan_rl_ft.models.platform import loopback
from torchtitan_rl_ft.trainer.process import heartbeat

logger = logging.getLogger(__name__)

BUILT, WARM, IMPORTED = "built", "warm", "imported"
FOREVER = timedelta(days=3650)


class Promotion(msgspec.Struct, frozen=True):
    """The body of `POST /v1/promote`."""

    replica_id: int
    start_count: int = msgspec.field(name="attempt")  # of that replica group
    devices: tuple[int, ...] | None = None  # one for each rank


def is_standby() -> bool:
    """Whether this process is a standby that has not been promoted yet."""
    return STANDBY_ENV in os.environ


def waits_at(stage: str) -> bool:
    return os.environ.get(STANDBY_ENV, "").endswith(f":{stage}")


def wait_for_promotion(stage: str) -> Promotion | None:
    """Wait for a promotion, then take on the environment of the replaced group.

    Returns None at once unless this process is a standby that waits at this stage.
    """
    if not waits_at(stage):
        return None
    name = os.environ[STANDBY_ENV].partition(":")[0]
    run = RunFolder(os.environ[RUN_ENV])
    phase = heartbeat.begin(run.phases)
    phase.enter("standby")
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    promotion = _lead(name, run, ranks) if rank == 0 else _follow(rank, ranks)

    os.environ[REPLICA_ENV] = str(promotion.replica_id)
    os.environ[START_NUMBER_ENV] = str(promotion.start_count)
    del os.environ[STANDBY_ENV]
    if promotion.devices is not None:
        # Not CUDA_VISIBLE_DEVICES: an imported library may have read it already.
        os.environ["LOCAL_RANK"] = str(promotion.devices[rank])
    phase.rename(f"trainer-{promotion.replica_id}")
    phase.enter("starting")
    logger.info("%s replaces trainer-%d", name, promotion.replica_id)
    return promotion


def _lead(name: str, run: RunFolder, ranks: int) -> Promotion:
    if ranks == 1:
        return asyncio.run(_serve(name, run))
    store = loopback.serve_store(int(os.environ[STANDBY_PORT_ENV]))
    store.wait([f"ready-{rank}" for rank in range(1, ranks)], FOREVER)
    promotion = asyncio.run(_serve(name, run))
    store.set("promotion", msgspec.json.encode(promotion).decode())
    # The store ends with this function, so the other ranks must have read it.
    store.wait([f"promoted-{rank}" for rank in range(1, ranks)], FOREVER)
    return promotion


def _follow(rank: int, ranks: int) -> Promotion:
    """Raises RuntimeError if rank 0 dies."""
    port = int(os.environ[STANDBY_PORT_ENV])
    store = dist.TCPStore(os.environ["MASTER_ADDR"], port, ranks, wait_for_workers=False)
    store.set(f"ready-{rank}", "")
    store.wait(["promotion"], FOREVER)
    promotion = msgspec.json.decode(store.get("promotion"), type=Promotion)
    store.set(f"promoted-{rank}", "")
    return promotion


async def _serve(name: str, run: RunFolder) -> Promotion:
    accepted: asyncio.Future[Promotion] = asyncio.get_running_loop().create_future()

    async def promote(request: web.Request) -> web.Response:
        """Accept the first promotion and repeats of it. Any other gets 409."""
        try:
            promotion = msgspec.json.decode(await request.read(), type=Promotion, strict=False)
        except msgspec.DecodeError as e:
            raise server.RequestError(400, f"invalid promotion: {e}") from None
        if not accepted.done():
            accepted.set_result(promotion)
        elif accepted.result() != promotion:
            raise server.RequestError(409, f"{name} is already promoted: {accepted.result()}")
        return web.json_response({})

    app = server.make_app(run.secret(), [web.post("/v1/promote", promote)])
    url, runner = await server.start(app, own_address())
    try:
        run.register(name, url)
        events = EventLog(
            run.events, run=run.path.name, role="standby", name=name, attempt=start_count()
        )
        with contextlib.closing(events):
            ev.emit(events, ev.Ready, url=url)
        return await accepted
    finally:
        await runner.cleanup()
