"""The hang detector with learned limits: it tells a process that hangs from one that works."""

import asyncio
import contextlib
import json
import os
import signal
import time

import pytest
import test_hang_detector
from test_hang_detector import detector_of

from torchtitan_rl_ft.base.events.log import EventList, Kind
from torchtitan_rl_ft.base.liveness import stalls
from torchtitan_rl_ft.base.liveness.phase_file import PhaseFile, records
from torchtitan_rl_ft.base.liveness.rank_stacks import last_position, state_of
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.supervisor import stall_watch
from torchtitan_rl_ft.supervisor.hang_detector import Learned

pytestmark = [pytest.mark.extended, pytest.mark.alone]

run = test_hang_detector.run


def remember(folder, **longest_s):
    """Write the file as an earlier job did, with the fields of release 9a07da2."""
    job = resolve([f"--job.dump_folder={folder.path}", "--fault_tolerance.enable"])
    stored = {
        "layout": Learned.read(job).layout,
        "longest_s": longest_s,
        "counts": {},
        "stretch": {},
    }
    folder.phases.mkdir(exist_ok=True)
    (folder.phases / "limits.json").write_text(json.dumps(stored))
    return job


HANGS = [  # a way to hang, where its stack shows it, and the healthy ranks beside it
    ("sleeps", "in main", ["traces", "downloads"]),
    ("spins", "in spin", ["asks", "traces_in_a_thread"]),
    ("polls", "in poll", ["works"]),
    ("holds", "in hold_the_interpreter", []),
    ("freezes", "in freeze", ["builds"]),
]


@pytest.mark.timeout(180)
async def test_a_hang_is_told_from_work_without_a_fixed_limit(run, tmp_path, monkeypatch):
    """Each hang has a job and a detector of its own, and all wait side by side."""
    monkeypatch.setattr(stalls, "SHORTEST_S", 5.0)
    monkeypatch.setattr(stalls.StallLimits, "killed", lambda *_: None)  # it would shield the others
    monkeypatch.setattr(stall_watch, "RELIEF_S", 0.0)
    jobs = [
        (line, *run(hang, *healthy, apart=True, path=tmp_path / hang))
        for hang, line, healthy in HANGS
    ]
    async with asyncio.TaskGroup() as checks:
        for line, folder, ranks in jobs:
            checks.create_task(check_only_the_first_is_killed(folder, line, *ranks))


async def check_only_the_first_is_killed(folder, line, hung, *others):
    remember(folder, reduce=0.0)
    events, keys = EventList(), ("--recovery.enable_ft_package", "--recovery.calc_ft_timeouts")
    task = asyncio.create_task(detector_of(folder, events, *keys).run())
    try:
        assert await hung.returncode(90) == -signal.SIGKILL
        await asyncio.sleep(3 if others else 0)
    finally:
        task.cancel()
    (fault,) = (e for e in events.events if e["kind"] == Kind.FAULT)
    assert fault["limit_of"] == "learned" and fault["cause"].startswith("trainer-0 rank 0 at ")
    assert line in fault["cause"] and line in hung.log.read_text()
    assert next(e for e in events.events if e["subject"] == "trainer-0")["kind"] == Kind.STALL
    assert all(rank.process.poll() is None for rank in others)


def test_a_stopped_process_does_not_leave_its_line_before_its_stacks_are_read(run):
    folder, _ = run("freezes_and_spins")
    (record,) = records(folder.phases)
    for _ in range(5):
        while state_of(record.id) != "stopped":
            time.sleep(0.01)
        assert last_position(record.id).endswith(" in freeze")
        os.kill(record.pid, signal.SIGCONT)


async def test_a_job_starts_with_the_usual_step_of_the_last_one(tmp_path):
    folder, keys = (
        RunFolder(tmp_path),
        ("--recovery.enable_ft_package", "--recovery.calc_ft_timeouts"),
    )
    job, first = remember(folder), detector_of(folder, EventList(), *keys)
    with contextlib.closing(PhaseFile(folder.phases, "trainer-0", "0")) as rank:
        for step in (1, 2, 3):
            rank.enter("report", step)
            rank.enter("reduce", step)
            await first.look(300.0)
        await detector_of(folder, EventList(), *keys).look(0.0)
    assert Learned.read(job).limits_s["reduce"] == 150


def test_what_was_learned_is_read_only_under_the_same_layout(tmp_path):
    folder = RunFolder(tmp_path)
    job, path = remember(folder, reduce=4.0), folder.phases / "limits.json"
    assert Learned.read(job).longest_s == {"reduce": 4.0}
    whole = json.loads(path.read_text())
    changes = ({"layout": {"ranks": 4}}, {"longest_s": {"reduce": "long"}})
    for text in ("{", "[]", "null", *(json.dumps(whole | change) for change in changes)):
        path.write_text(text)
        assert Learned.read(job).longest_s == {}
