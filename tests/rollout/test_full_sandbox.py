"""Episodes wait for a server with few places, whose client knows nothing of `Busy`."""

import asyncio
import contextlib

import numpy as np
import pytest
from episode_hosts import GAME, EpisodeJob

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.plugins import outages

pytestmark = pytest.mark.extended

CLIENTS = """
import socket

class PerEpisode(Game):
    session = None

    def _connect(self):
        session = socket.create_connection(("127.0.0.1", PORT))
        if not (answer := session.recv(1)):
            raise ConnectionError("the server hung up")
        if answer != b"+":
            raise RuntimeError("no free sandbox")
        self.session = session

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
async def served(folder, source, places, refusal=b"-", bad_rows=(), **keys):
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
        settings = f"PORT, BAD_ROWS = {server.sockets[0].getsockname()[1]}, {bad_rows}"
        (folder / "game.py").write_text(GAME + CLIENTS + settings)
        # The first episodes keep their places for more tries than a failing reset would get.
        job.model.stalls = lambda request, turn: job.refused < 8
        yield job


@pytest.mark.parametrize(
    ("source", "places", "refusal"),
    [("PerEpisode", 1, b"-"), ("PerEpisode", 2, b""), ("PerInstance", 2, b"-")],
)
async def test_a_full_server_costs_only_time(tmp_path, source, places, refusal):
    calm = await EpisodeJob(tmp_path / "calm", rl__groups_per_step=2).batch()
    async with served(tmp_path, source, places, refusal) as job, job.running() as host:
        batch = await host.batch(90)
        assert not host.kinds("drop") and batch.meta["episodes/recoveries"] == 0
    np.testing.assert_equal(batch.arrays, calm.arrays)
    (warning,) = job.warnings
    assert "set environment.workers" in warning


async def test_a_bad_row_and_a_crash_are_found_on_a_full_server(tmp_path):
    (tmp_path / "exit-1").touch()
    async with served(tmp_path, "PerEpisode", 1, bad_rows=["q0"]) as job, job.running() as host:
        job.refused = 8
        batch = await host.batch(90)
        (drop,) = host.kinds("drop")
    assert "a bad row" in drop["cause"] and batch.arrays["rewards"].tolist() == [3, 0, 9] * 2


async def test_a_server_without_any_place_stops_the_job(tmp_path, monkeypatch):
    monkeypatch.setattr(outages, "DOUBT_S", 1)
    keys = {"rl__max_reward_failures": 2, "rl__max_prompt_failures": 1}
    async with served(tmp_path, "PerEpisode", 0, **keys) as job, job.running() as host:
        with pytest.raises(ConfigError, match="no free sandbox"):
            await host.task


async def test_newer_groups_do_not_keep_a_bad_row_waiting_in_async_mode(tmp_path):
    keys = {"rl__mode": "async", "rl__max_policy_age": 1, "rl__max_prompt_failures": 1}
    sandbox = served(tmp_path, "PerEpisode", 99, bad_rows=["q0"], **keys)
    async with sandbox as job, job.running(steps=50) as host:
        job.refused = 8
        await host.batch(90)
        await host.train()
        await host.batch(90)  # the last one that the row could join
        (drop,) = host.kinds("drop")
    assert "a bad row" in drop["cause"]
