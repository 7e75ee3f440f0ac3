"""Episodes wait for a server with few places, whatever their client raises."""

import asyncio
import contextlib

import numpy as np
import pytest
from episode_hosts import GAME, EpisodeJob
from waiting import until

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.plugins import retries

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("short_pauses")]

CLIENTS = """
import socket
from torchtitan_rl_ft import Busy

class PerEpisode(Game):
    session = None

    def _connect(self):
        session = socket.create_connection(("127.0.0.1", PORT))
        if not (answer := session.recv(1)):
            raise ConnectionError("the server hung up")
        if answer == b"?":
            raise Busy("no free sandbox")
        if answer != b"+":
            raise RuntimeError("no free sandbox")
        self.session = session
        time.sleep(BOOT_S)

    def reset(self, prompt):
        assert prompt[-1]["content"] not in BAD_ROWS, "a bad row"
        if self.session is None:
            self._connect()
        return super().reset()

    def get_reward(self):
        self.session = self.session.close()
        return self.total

class PerInstance(PerEpisode):
    def __init__(self):
        self._connect()

    def get_reward(self):
        return self.total
"""


@contextlib.asynccontextmanager
async def served(folder, source, places, refusal=b"-", bad_rows=(), boot_s=0, **keys):
    job, sessions = EpisodeJob(folder, source, rl__groups_per_step=2, **keys), set()
    job.refused = 0

    async def serve(reader, writer):
        if len(sessions) < places:
            sessions.add(writer)
            writer.write(b"+")
            await reader.read()
            sessions.remove(writer)
        else:
            job.refused += 1
            writer.write(refusal)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        settings = f"PORT, BAD_ROWS, BOOT_S = {port}, {bad_rows}, {boot_s}"
        (folder / "game.py").write_text(GAME + CLIENTS + settings)
        job.model.stalls = lambda request, turn: job.refused < 8
        yield job


@pytest.fixture(scope="module")
def calm(tmp_path_factory):
    """The batch of a job without a server."""
    return asyncio.run(EpisodeJob(tmp_path_factory.mktemp("calm"), rl__groups_per_step=2).batch())


@pytest.mark.parametrize(
    ("source", "places", "refusal"),
    [
        ("PerEpisode", 1, b"-"),
        ("PerEpisode", 2, b""),
        ("PerEpisode", 1, b"?"),
        ("PerInstance", 2, b"-"),
    ],
)
async def test_a_full_server_costs_only_time(tmp_path, calm, source, places, refusal):
    sandbox = served(tmp_path, source, places, refusal, environment__error_reward=-1)
    async with sandbox as job, job.running() as host:
        batch = await host.batch(90)
        assert not host.kinds("drop") and batch.meta["episodes/recoveries"] == 0
    np.testing.assert_equal(batch.arrays, calm.arrays)
    assert job.refused >= 8 and not job.warnings


@pytest.mark.parametrize(("refusal", "slow"), [(b"-", "reply"), (b"?", "reply"), (b"-", "reset")])
async def test_episodes_of_the_first_batch_may_outlast_every_wait(
    tmp_path, monkeypatch, soon_rare, refusal, slow
):
    monkeypatch.setattr(retries, "SHORT_WAIT_S", 2.5)
    boot_s, loop = 3 * (slow == "reset"), asyncio.get_running_loop()
    keys = {"environment__timeout_s": 2} if refusal == b"?" else {}
    sandbox = served(tmp_path, "PerEpisode", 3, refusal, boot_s=boot_s, **keys)
    async with sandbox as job, job.running() as host:
        free_s = loop.time() + 6 * (slow == "reply")
        job.model.stalls = lambda request, turn: loop.time() < free_s
        assert (await host.batch(60)).arrays["rewards"].tolist() == [3, 6, 9] * 2


async def test_episodes_that_start_over_on_a_full_server_do_so_once(tmp_path):
    async with served(tmp_path, "PerEpisode", 3) as job:
        job.model.stalls = lambda request, turn: turn == 3
        async with job.running():
            await until(lambda: job.model.stalled == 3, timeout_s=60)
        (tmp_path / "salt").write_text("new")
        job.model.stalls = lambda request, turn: False
        batch = await job.batch()
    assert batch.arrays["rewards"].tolist() == [3, 6, 9] * 2
    assert batch.meta["episodes/restarts"] == 3 == job.runs()[1, 2]


async def test_a_bad_row_and_a_crash_are_found_on_a_full_server(tmp_path, soon_rare):
    (tmp_path / "exit-1").touch()
    sandbox = served(tmp_path, "PerEpisode", 1, bad_rows=["q0"], environment__error_reward=0)
    async with sandbox as job, job.running() as host:
        job.refused = 8
        batch = await host.batch(90)
        (drop,) = host.kinds("drop")
    assert "a bad row" in drop["cause"] and batch.arrays["rewards"].tolist() == [3, 0, 9] * 2


async def test_a_server_without_any_place_stops_the_job(tmp_path):
    keys = {"environment__outage_timeout_s": 1}
    async with served(tmp_path, "PerEpisode", 0, **keys) as job, job.running() as host:
        with pytest.raises(ConfigError, match="no free sandbox"):
            await host.task


async def test_newer_groups_do_not_keep_a_bad_row_waiting_in_async_mode(tmp_path, soon_rare):
    keys = {"rl__mode": "async", "rl__max_policy_age": 1}
    sandbox = served(tmp_path, "PerEpisode", 99, bad_rows=["q0"], **keys)
    async with sandbox as job, job.running(steps=50) as host:
        job.refused = 8
        await host.batch(90)
        await host.train()
        await host.batch(90)  # the last one that the row could join
        (drop,) = host.kinds("drop")
    assert "a bad row" in drop["cause"]
