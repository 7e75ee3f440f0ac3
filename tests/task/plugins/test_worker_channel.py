"""Both ends of the channel between a pool and a worker."""

import asyncio
import json
import math
import socket
import sys
import time
from array import array
from collections import OrderedDict
from datetime import date
from http import HTTPStatus

import psutil
import pytest
from waiting import until

from torchtitan_rl_ft.base.liveness import stall_limit
from torchtitan_rl_ft.task.plugins.workers import child, quick_json
from torchtitan_rl_ft.task.plugins.workers.channel import Channel, WorkerTimeout
from torchtitan_rl_ft.task.plugins.workers.process import Worker, WorkerDied, WorkerRefused
from torchtitan_rl_ft.task.rewards.pool import Question, WorkerPool

WORKER = """
import os, time
from torchtitan_rl_ft.task.plugins.workers.child import ParentChannel

def call(request):
    if "close" in request:
        return {}
    exec(request["code"])
    return {"code": request["code"]}

ParentChannel(0, 1).serve({}, call)
"""


@pytest.fixture
async def ends():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        channel = await Channel.open(ours)
        yield channel, child.ParentChannel(theirs.fileno(), theirs.fileno())
        channel.close()


def pool_of(program, size=1):
    async def spawn(stacks):
        ours, theirs = socket.socketpair()
        with ours, theirs:
            channel, end = await Channel.open(ours), theirs.fileno()
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-c", program, stdin=end, stdout=end, start_new_session=True
            )
        return Worker(channel, process.pid, stacks, process)

    return WorkerPool(spawn, size=size, close_timeout_s=30, on_close_failed=pytest.fail)


@pytest.fixture
async def pool():
    pool = pool_of(WORKER)
    yield pool
    await pool.close()


async def ask(pool, code="", timeout_s=30):
    """Return the pid of the worker that has run `code`."""
    await pool.ask_in_order([Question("f", {"code": code}, timeout_s)], answers := [])
    assert answers[0]["code"] == code
    return answers[0]["pid"]


async def sent(channel, *limits_s):
    calls = [asyncio.create_task(channel.ask({"n": n}, s)) for n, s in enumerate(limits_s)]
    await asyncio.sleep(0)
    return calls


async def test_a_call_never_gets_the_answer_of_one_that_gave_up(ends):
    channel, worker = ends
    late, cancelled, patient = await sent(channel, 0.01, 30, 30)
    cancelled.cancel()
    with pytest.raises(WorkerTimeout):
        await late
    for _ in range(3):
        worker.send(worker.receive())
    assert await patient == {"n": 2}


async def test_an_answer_counts_after_a_stall_at_the_end_of_the_limit(ends, monkeypatch):
    monkeypatch.setattr(stall_limit, "TICKS", 1)
    channel, worker = ends
    (call,) = await sent(channel, 0.01)
    worker.send(worker.receive())
    time.sleep(0.1)  # noqa: ASYNC251
    assert await call == {"n": 0}


async def test_closing_delivers_what_was_sent(ends):
    channel, worker = ends
    answered, unanswered = await sent(channel, 30, 30)
    worker.send(worker.receive())
    channel.close()
    assert await answered == {"n": 0}
    with pytest.raises(EOFError):
        await unanswered


async def test_a_worker_that_does_not_read_is_late(ends):
    with pytest.raises(WorkerTimeout):
        await ends[0].ask({"text": "x" * (4 << 20)}, 0.01)


async def test_an_answer_that_is_too_large_becomes_an_error(ends, monkeypatch):
    monkeypatch.setattr(child, "MAX_ANSWER_BYTES", 1 << 20)
    channel, worker = ends
    worker.send({"text": "x" * (1 << 20)})
    assert "exceeds 1 MiB" in (await channel.ask(None, 30))["error"]


async def test_a_fork_that_returns_does_not_answer(pool):
    first = await ask(pool)
    assert await ask(pool, "os.fork() and os.wait()") == first


async def test_a_death_is_seen_although_a_fork_holds_the_channel(pool):
    with pytest.raises(WorkerDied, match="exit code 3"):
        await ask(pool, "os._exit(3) if os.fork() else time.sleep(60)")


async def test_a_cancelled_call_leaves_no_process_and_no_descriptor(pool):
    before = psutil.Process().num_fds()
    pid = await ask(pool)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(ask(pool, "time.sleep(60)"), 0.05)
    assert not psutil.pid_exists(pid)
    await until(lambda: psutil.Process().num_fds() <= before)  # asyncio closes sockets later


async def test_a_late_or_dead_worker_is_replaced(pool):
    first = await ask(pool)
    with pytest.raises(WorkerTimeout, match="0.1 s"):
        await ask(pool, "time.sleep(60)", 0.1)
    assert not psutil.pid_exists(first)
    second = await ask(pool)
    with pytest.raises(WorkerDied):
        await ask(pool, "os._exit(3)")
    assert await ask(pool) not in (first, second)


async def test_a_worker_that_is_replaced_finishes_its_call_first(pool):
    first = await ask(pool)
    running = asyncio.create_task(ask(pool, "time.sleep(0.1)"))
    await asyncio.sleep(0)
    await pool.replace(first)
    second = await ask(pool)
    assert await running == first != second and not psutil.pid_exists(first)


async def test_no_more_workers_than_allowed():
    pool = pool_of(WORKER, size=2)
    try:
        assert len(set(await asyncio.gather(*(ask(pool, str(i)) for i in range(10))))) == 2
    finally:
        await pool.close()


async def test_a_worker_that_does_not_start_is_not_the_calls_fault():
    with pytest.raises(WorkerRefused, match="ended") as refused:
        await ask(pool_of("raise SystemExit(1)"))
    assert refused.value.failure.blameless


@pytest.mark.parametrize(
    "value",
    [
        {"ids": array("i", [1, -2]), "text": "é\n\u2028😀\0", "pair": (1, (True, None))},
        [1.0, -0.0, 1e16, 1e300, 5e-324, 0.1, 2**63, 2**64, -(2**200)],
        [None, {"reward": math.nan}],
        [math.inf, -math.inf],
        array("f", [0.1, math.nan]),
        "half of a pair: \ud83d",
        {1: "a", None: "b", 1.5: "c", False: "d"},
        [HTTPStatus.OK, OrderedDict(a=math.nan)],
    ],
    ids=ascii,
)
@pytest.mark.parametrize("decode", [json.loads, quick_json.decode])
def test_a_request_arrives_as_through_json(value, decode):
    expected = json.loads(json.dumps(value, default=array.tolist))
    line = quick_json.encode({"value": value})
    assert b"\n" not in line and ascii(decode(bytearray(line))) == ascii({"value": expected})


@pytest.mark.parametrize("value", [{1}, b"a", date.min])
def test_a_request_with_a_type_that_json_lacks_is_refused(value):
    with pytest.raises(TypeError):
        quick_json.encode({"value": [value]})
