"""One side of a transfer is frozen for longer than the other waits, and resumes later. Nothing
that it does then may reach weights that are in use. Real processes and real NIXL."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest
from images import Policy
from server_site import LIMIT_S, server_site, stop_in_transfer

from torchtitan_rl_ft.weights.server.messages import Copy

pytest.importorskip("nixl_cu13")
pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.timeout(180)]

OVER = pytest.mark.parametrize("tls", ["", "tcp"], ids=["default", "tcp"])
MIB = 48
LARGE = {"chunk_bytes": 8 << 20}  # a write that has begun goes on for long


async def freeze_senders(folder: Path, tls: str, percents: list[int]) -> None:
    async with server_site(folder, ucx_tls=tls, stall_timeout_s=1.5) as site:
        frozen, other, receiver = await site.nodes(3)
        caught = 0
        for cycle, percent in enumerate(percents):
            policy, following = (Policy.random(MIB, 2 * cycle + n, **LARGE) for n in (1, 2))
            await frozen.upload(policy)
            await other.upload(following)
            request = await receiver.request(policy, frozen)
            frozen.stop()
            receiving = asyncio.create_task(receiver.client.call(request, Copy, LIMIT_S))
            caught += await stop_in_transfer(frozen, receiver, policy, percent, receiving.done)
            await receiving
            # The next version recycles the buffer that the frozen sender was writing into.
            copy = await receiver.receive(following, other)
            frozen.resume()
            await asyncio.sleep(0.5)
            assert following.is_in(copy.path), f"written to after a stop at {percent} %"
        await frozen.upload(last := Policy.random(MIB, 0))
        assert last.is_in((await receiver.receive(last, frozen)).path)
        assert caught >= len(percents) // 2


async def freeze_receivers(folder: Path, tls: str, percents: list[int]) -> None:
    async with server_site(folder, ucx_tls=tls, stall_timeout_s=1.5) as site:
        sender, frozen = await site.nodes(2)
        other = await site.start("other", stall_timeout_s=10.0)
        for step, percent in enumerate(percents):
            await sender.upload(policy := Policy.random(MIB, step))
            request = await frozen.request(policy, sender)
            frozen.stop()
            receiving = asyncio.create_task(frozen.client.call(request, Copy, LIMIT_S))
            await stop_in_transfer(frozen, frozen, policy, percent, receiving.done)
            assert policy.is_in((await other.receive(policy, sender)).path)
            frozen.resume()
            if not (copy := await receiving).complete:
                copy = await frozen.receive(policy, sender)
            assert policy.is_in(copy.path)


@OVER
async def test_the_late_writes_of_a_frozen_sender_land_nowhere(tmp_path, tls):
    await freeze_senders(tmp_path, tls, [0, 3, 40, 85])


@OVER
async def test_a_frozen_receiver_does_not_block_others_and_catches_up(tmp_path, tls):
    await freeze_receivers(tmp_path, tls, [0, 1, 30])


@OVER
@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("freeze", [freeze_senders, freeze_receivers])
async def test_a_hundred_stops_at_any_moment(tmp_path, tls, freeze):
    chance = random.Random(0)
    await freeze(tmp_path, tls, [chance.randrange(95) for _ in range(100)])
