"""The hang detector: processes that exceed their phase's limit are killed."""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio
from waiting import until

from torchtitan_rl_ft.base.events.log import EventList, EventLog, Kind
from torchtitan_rl_ft.base.liveness import clock, pulse, stalls
from torchtitan_rl_ft.base.liveness.loop_beats import beating
from torchtitan_rl_ft.base.liveness.phase_file import PhaseFile, records
from torchtitan_rl_ft.base.rpc.server import make_app, start
from torchtitan_rl_ft.base.run_folder import SECRET_ENV, START_NUMBER_ENV, RunFolder
from torchtitan_rl_ft.config.planning.role_types import RoleKind
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.roles import inspector
from torchtitan_rl_ft.job.setup import role_specs
from torchtitan_rl_ft.supervisor.hang_detector import HangDetector
from torchtitan_rl_ft.supervisor.lifecycle import Action, after_exit
from torchtitan_rl_ft.supervisor.restarts import RestartLimits, RestartPolicy

pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.light]

FAKE = Path(__file__).parents[1] / "fakes" / "watched_rank.py"
SILENCE_S = 4
FIXED = ("--recovery.phase_timeout_s=2", f"--recovery.rank_silence_timeout_s={SILENCE_S}")


def detector_of(folder, events, *keys, **options):
    resolved = resolve([f"--job.dump_folder={folder.path}", "--fault_tolerance.enable", *keys])
    return HangDetector(resolved, events, **options)


class Rank:
    def __init__(self, folder: RunFolder, rank: int, manner: str, group: int) -> None:
        env = {**os.environ, "RANK": str(rank), "TORCHTITAN_RL_FT_REPLICA_ID": str(group)}
        self.log = folder.path / f"rank-{group}.{rank}.log"
        command = [sys.executable, str(FAKE), str(folder.phases), manner]
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen(command, env=env, stdout=log, stderr=log)

    async def returncode(self, timeout_s: float) -> int:
        await until(lambda: self.process.poll() is not None, timeout_s)
        return self.process.returncode


@pytest.fixture
def run(tmp_path):
    started = []

    def start(*manners, apart=False, path=tmp_path):
        path.mkdir(exist_ok=True)
        folder = RunFolder(path)
        ranks = [
            Rank(folder, 0, manner, i) if apart else Rank(folder, i, manner, 1)
            for i, manner in enumerate(manners)
        ]
        started.extend(ranks)
        end = time.monotonic() + 40
        while not all(b"entered" in r.log.read_bytes() for r in ranks):
            assert time.monotonic() < end, [r.log.read_text() for r in ranks]
            time.sleep(0.02)
        return folder, ranks

    yield start
    for rank in started:
        rank.process.kill()
        rank.process.wait()


@pytest.mark.timeout(120)
async def test_what_hangs_is_ended_with_its_stacks_and_what_works_or_waits_is_not(run):
    folder, ranks = run("sleeps", "holds", "works", "waits", "waits")
    sleeps, holds, works, waits, stopped = ranks
    stopped.process.send_signal(signal.SIGSTOP)
    events = EventList()
    detector = asyncio.create_task(detector_of(folder, events, *FIXED).run())
    try:
        codes = [await r.returncode(60) for r in (sleeps, holds, stopped)]
    finally:
        detector.cancel()
    assert codes == [-signal.SIGKILL] * 3
    assert works.process.poll() is None and waits.process.poll() is None
    assert "in main" in sleeps.log.read_text()
    assert "in hold_the_interpreter" in holds.log.read_text()  # though nothing in it could run
    told = {e["pid"]: e for e in events.events if e["phase"] == "wedged"}
    assert set(told) == {r.process.pid for r in (sleeps, holds, stopped)}
    assert told[sleeps.process.pid]["limit_of"] == "recovery.phase_timeout_s"
    assert "no sign of life" in told[stopped.process.pid]["cause"]
    assert told[stopped.process.pid]["in_phase"] == "waiting_for_batch"


async def test_a_limit_on_the_sum_ends_the_rank_that_never_got_there(run):
    folder, (healthy, hung) = run("asks", "lags")
    while not all(record.where for record in records(folder.phases)):
        await asyncio.sleep(0.05)
    keys = "--recovery.enable_ft_package", '--recovery.phase_timeouts=["first_reduce=3"]'
    task = asyncio.create_task(detector_of(folder, EventList(), *keys).run())
    try:
        assert await hung.returncode(30) == -signal.SIGKILL
    finally:
        task.cancel()
    assert healthy.process.poll() is None


async def test_a_removed_phase_folder_is_reported_once(tmp_path):
    folder, events = RunFolder(tmp_path), EventList()
    detector = detector_of(folder, events)
    async with beating(folder.phases, "rollout"):
        await detector.look(0.0)
        shutil.rmtree(folder.phases)
        for _ in range(2):
            await detector.look(0.0)
    (warning,) = events.events
    assert warning["kind"] == Kind.WARN and "phases was removed" in warning["cause"]


async def test_a_stalled_detector_kills_nobody(run):
    folder, (works,) = run("works")
    events = EventList()
    detector = detector_of(folder, events, *FIXED)
    clock.watch()
    task = asyncio.create_task(detector.run())
    await asyncio.sleep(1.2)
    works.process.send_signal(signal.SIGSTOP)
    time.sleep(SILENCE_S + 1)  # the loop of the detector stands still as well
    works.process.send_signal(signal.SIGCONT)
    await asyncio.sleep(0.5)
    task.cancel()
    assert works.process.poll() is None and not events.events


async def test_only_the_group_that_it_is_told_to_is_looked_at(run):
    folder, (sleeps,) = run("sleeps")
    events = EventList()
    detector = detector_of(folder, events, *FIXED, only="trainer-0")
    for _ in range(5):
        await detector.look(10.0)
    assert sleeps.process.poll() is None and not events.events


async def test_an_event_loop_beats_while_it_runs(tmp_path):
    async with beating(tmp_path, "rollout"):
        (before,) = records(tmp_path)
        await asyncio.sleep(1.3)
        (after,) = records(tmp_path)
    assert after.marks > before.marks and after.name == "rollout"
    assert not list(tmp_path.iterdir())


def test_a_wait_does_not_excuse_the_next_phase(tmp_path):
    with contextlib.closing(PhaseFile(tmp_path, "trainer-0", "0")) as file:
        with pulse.waiting():
            next(file.pulses())
            file.enter("waiting_for_batch")
        assert [record.waits for record in records(tmp_path)] == [pulse.FOR_OTHERS]
        file.enter("forward_backward")
        assert [record.waits for record in records(tmp_path)] == [""]


SUSPENDED = """
import os, pathlib, signal, sys, time
from torchtitan_rl_ft.base.liveness import phase_limits
from torchtitan_rl_ft.base.liveness.phase_limits import PhaseLimits
from torchtitan_rl_ft.trainer.process import heartbeat
phase_limits.GUARD_MARGIN_S = 0
heartbeat.begin(pathlib.Path(sys.argv[1]))
heartbeat.arm(PhaseLimits(default_s=600, silence_s=1, configured_s={}, waiting_s={}))
time.sleep(1.5)
os.kill(os.getpid(), signal.SIGSTOP)
time.sleep(0.5)
"""


def test_a_supervised_rank_outlives_a_suspension_of_its_job(tmp_path, monkeypatch):
    monkeypatch.setenv(START_NUMBER_ENV, "1")
    with subprocess.Popen([sys.executable, "-c", SUSPENDED, tmp_path]) as rank:
        os.waitid(os.P_PID, rank.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        time.sleep(2)
        rank.send_signal(signal.SIGCONT)
    assert rank.returncode == 0


@pytest_asyncio.fixture
async def ask(tmp_path, monkeypatch):
    """GET on an inspector of the run in `tmp_path`."""
    monkeypatch.setenv(SECRET_ENV, "secret")
    resolved = resolve([f"--job.dump_folder={tmp_path}", "--fault_tolerance.enable"])
    url, runner = await start(make_app("secret", inspector.routes(resolved)))
    async with aiohttp.ClientSession() as http:

        async def get(path, token="secret"):
            headers = {"Authorization": f"Bearer {token}"}
            async with http.get(url + path, headers=headers) as answer:
                return answer.status, await answer.json()

        yield get
    await runner.cleanup()


@pytest.mark.timeout(120)
async def test_the_inspector_shows_phases_stacks_of_what_hangs_and_events(run, ask):
    folder, (holds, stopped) = run("holds", "waits")
    stopped.process.send_signal(signal.SIGSTOP)
    status, body = await ask("/v1/phases")
    assert status == 200
    ranks = {r["rank"]: r for r in body["ranks"]}
    assert ranks["trainer-1.0"]["phase"] == "reduce" and ranks["trainer-1.0"]["in_phase_s"] > 0
    assert ranks["trainer-1.0"]["limit_of"] == "recovery.phase_timeout_s"
    assert ranks["trainer-1.1"]["state"] == "stopped"
    assert ranks["trainer-1.1"]["limit_s"] == stalls.SHORTEST_S
    keys = [f"--job.dump_folder={folder.path}", "--recovery.rank_silence_timeout_s=300"]
    for allowed_s, limit_s in ((0, stalls.SHORTEST_S), (200, 200), (400, 300)):
        patient = resolve([*keys, f"--recovery.allowed_stall_s={allowed_s}"])
        limits_s = {r["rank"]: r["limit_s"] for r in inspector.phases_of(patient)}
        assert limits_s["trainer-1.1"] == limit_s
    status, body = await ask("/v1/stacks?rank=trainer-1.0")
    assert status == 200 and "in hold_the_interpreter" in body["stacks"], body
    assert holds.process.poll() is None
    status, body = await ask("/v1/stacks?rank=trainer-1.1")
    assert status == 409 and "is stopped" in body["error"]
    status, body = await ask("/v1/stacks?rank=supervisor")
    assert status == 404 and "trainer-1.0, trainer-1.1" in body["error"]
    events = EventLog(folder.events, run="r", role="trainer", name="trainer-1")
    for step in range(5):
        events.emit(Kind.PHASE, phase="reduce", step=step)
    events.close()
    status, body = await ask("/v1/events?last=2")
    assert [e["step"] for e in body["events"]] == [3, 4]
    assert (await ask("/v1/events?last=x"))[0] == 400
    assert (await ask("/v1/phases", token="wrong"))[0] == 401


def test_the_run_has_an_inspector_when_asked_and_goes_on_without_it(tmp_path):
    folder = RunFolder(tmp_path)
    sections = resolve([f"--job.dump_folder={tmp_path}", "--fault_tolerance.enable"]).sections
    assert "inspector" not in [s.name for s in role_specs(sections, folder)]
    sections.recovery.run_workload_inspector_server = True
    assert "inspector" in [s.name for s in role_specs(sections, folder)]
    limits = RestartLimits(max_restarts=1, window_s=100.0)
    times = {"ending": False, "now_s": 10.0, "policy": RestartPolicy(limits)}
    assert after_exit(RoleKind.HELPER, 1, **times).action is Action.RESTART
    assert after_exit(RoleKind.HELPER, 1, **times).action is Action.PARK
