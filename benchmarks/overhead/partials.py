"""What it costs that partial samples are journaled.

    python -m benchmarks.overhead --part partials [--rounds 5] [--intervals 16,64,256]

Rollout's own client, writer and durable journal generate and accept a step's groups, from two real
engines of the tiny model. The values of `recovery.partial_interval_tokens` take turns. On a busy
machine, compare the CPU times. `of_off` is the ratio to no partial samples. Prints JSON lines.
"""

from __future__ import annotations

import asyncio
import math
import random
import time

import aiohttp
import numpy as np

from benchmarks.common.served import cpu_s, served
from benchmarks.overhead.turns import Turns

from serving_role import TOKEN, ServingRole
from torchtitan_rl_ft.events.log import EventList
from torchtitan_rl_ft.journal.store import Journal, NewGroup
from torchtitan_rl_ft.rollout.partials import PartialWriter
from torchtitan_rl_ft.rollout.serving_client import ServingClient
from torchtitan_rl_ft.samples import GenerateRequest

WORK = {"64 x 16": (16, 4, 16), "64 x 400": (16, 4, 400)}
"""Groups of a step, samples of a group, tokens of a sample."""

OFF = 0


def used_s(role: ServingRole) -> dict[str, float]:
    return {"rollout": time.process_time()} | cpu_s(role)


async def step(
    client: ServingClient, journal: Journal, work: str, interval: int, name: str
) -> None:
    """Roll out and accept one step's groups."""
    groups, samples, tokens = WORK[work]
    writer = PartialWriter(journal, EventList(), interval)
    writing = asyncio.create_task(writer.run())
    ids = journal.issue([NewGroup({}, f"{name}-{g}") for g in range(groups)], {})

    async def roll_out(g: int, group_id: int) -> None:
        seeds = [random.randrange(2**31) for _ in range(samples)]
        sampling = {"max_new_tokens": tokens, "ignore_eos": True}
        partial = await writer.restore(group_id, samples)
        found = await client.generate(
            GenerateRequest(
                f"{name}-{g}",
                [3, 4, 5, 6 + g % 8],
                samples,
                sampling,
                seeds,
                300.0,
                partial_interval_tokens=interval,
            ),
            partial.add,
        )
        arrays = {"tokens": np.array([s.output_ids for s in found], np.int32)}
        journal.accept(group_id, arrays, min_version=1, max_version=1)

    await asyncio.gather(*(roll_out(g, i) for g, i in enumerate(ids)))
    writing.cancel()
    await asyncio.wait({writing})


async def measure(turns: Turns, role: ServingRole, intervals: list[int]) -> None:
    address = role.folder.role("serving")
    assert address is not None
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        client = ServingClient(http, lambda: address.url, TOKEN)
        with Journal.open(role.folder.journal, events=EventList()) as journal:
            for n, interval in turns.of(intervals):
                for work, shape in WORK.items():
                    with turns.timing((work, interval), math.prod(shape), lambda: used_s(role)):
                        await step(client, journal, work, interval, f"{work}-{interval}-{n}")


def main() -> int:
    parser = Turns.parser(__doc__, rounds=5)
    parser.add_argument("--intervals", default="16,64,256")
    turns = Turns(args := parser.parse_args())
    intervals = sorted({OFF, *map(int, args.intervals.split(","))})
    with served() as role:
        asyncio.run(measure(turns, role, intervals))
    lines = []
    for work in WORK:
        for interval in intervals:
            own, off = turns.summary((work, interval)), turns.summary((work, OFF))
            of_off = {name: round(own[name] / off[name], 3) for name in own if off[name]}
            named = {"work": work, "interval_tokens": interval or "off"}
            lines.append({**named, **own, "of_off": of_off})
    return turns.finish(lines)
