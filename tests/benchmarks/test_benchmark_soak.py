"""The soak notices what it looks for, and counts only faults that hit."""

import contextlib
import itertools
import json
import socket
import sqlite3
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest
from journal_cases import issue, record, seal

from benchmarks import pages
from benchmarks.common.live.driver import SUPERVISOR, Job
from benchmarks.soak import growth, summary
from benchmarks.soak.__main__ import load, save
from benchmarks.soak.jobs import SPECS, waves
from benchmarks.soak.strikes import Hit, Striker, overlapping
from benchmarks.soak.verdicts import VERDICTS, judged
from benchmarks.soak.watch import Watch
from torchtitan_rl_ft.base.events.log import EventLog, Kind
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.job.chaos.plan import parse_action
from torchtitan_rl_ft.job.chaos.targets import Victim
from torchtitan_rl_ft.journal.database import FILE_NAME
from torchtitan_rl_ft.journal.store import Journal

FOREVER = "import signal; signal.pause()"


@pytest.fixture
def job(tmp_path):
    """With two committed steps of two prompt groups each."""
    with Job(tmp_path / "run") as job:
        job.log = EventLog(job.folder.events, run="run", role="rollout", name="rollout")
        with (
            contextlib.closing(job.log),
            Journal.open(job.folder.journal, events=job.log) as job.journal,
        ):
            train(job)
            train(job)
            yield job


def train(job, groups=2):
    seal(job.journal, groups)
    job.journal.commit(record(job.journal), reporter="a", metrics=None)


def spawn(job, name, program):
    return ProcessId.of(job.spawn(name, sys.executable, "-S", "-c", program).pid)


def problems(job, supervisor="pass", steps=2, hang_s=30):
    spawn(job, SUPERVISOR, supervisor)
    result = judged(job, lambda: Watch(job, hang_s).until_complete(steps), leave_s=0)
    found = {verdict: lines for verdict, lines in result["problems"].items() if lines}
    aims = summary.aims({"sync-2": result}, whole=False)
    assert {text for text, aim in aims.items() if not aim.met} == {VERDICTS[v] for v in found}
    return found


def test_a_complete_job_passes(job):
    job.log.emit(Kind.ACCEPT, group=1)
    job.journal.reissue(*issue(job.journal, 1), "too old: version 1")
    assert problems(job) == {}


@pytest.mark.parametrize(("code", "steps"), [(1, 3), (0, 3), (1, 2)])
def test_a_job_that_ends_early_or_fails(job, code, steps):
    found = problems(job, f"raise SystemExit({code})", steps)
    assert found == {"ended": [f"exit code {code} at step 2"]}


@pytest.mark.parametrize(("steps", "what"), [(3, "step 3"), (2, "the end of the job")])
def test_a_hang(job, steps, what):
    found = problems(job, FOREVER, steps, hang_s=0.1)
    assert found == {"hung": [f"waited 0.1 s for {what} at step 2"]}


def test_a_process_that_is_left(job):
    engine = spawn(job, "engine", FOREVER)
    job.wait_for(job.alive, "the process to be seen")
    assert problems(job) == {"left": [f"process {engine.pid}"]}


def train_a_sample_twice(job):
    with contextlib.closing(sqlite3.connect(job.folder.journal / FILE_NAME)) as db, db:
        db.execute("UPDATE commits SET shares = json_set(shares, '$[0][1]', 3) WHERE step = 2")


@pytest.mark.parametrize(
    ("damage", "finding"),
    [
        (train_a_sample_twice, "commit of step 2: 5 samples"),
        (lambda job: job.log.emit(Kind.SEAL, batch=2, groups=[1]), "group 1 is in 2 batches"),
        (lambda job: job.log.emit(Kind.ACCEPT, group=5), "samples of group 5 were lost"),
        (lambda job: [job.log.emit(Kind.ACCEPT, group=1) for _ in range(2)], "group 1 were lost"),
        (lambda job: job.journal.drop(*issue(job.journal, 1), "generation failed"), "dropped"),
        (lambda job: job.journal.drop(*issue(job.journal, 1), "too old: age 1"), "dropped"),
        (lambda job: train(job, groups=1), "batches differ in size: [2, 4]"),
    ],
)
def test_a_lost_or_duplicated_sample(job, damage, finding):
    damage(job)
    [line] = problems(job)["samples"]
    assert finding in line


def test_only_faults_on_living_processes_count(job):
    striker = Striker(job.folder, job.log)
    victim = Victim("rollout", spawn(job, "rollout", FOREVER), whole_tree=False)
    deeds = ["stop rollout for 0.5 s", "kill rollout"]
    for _ in range(2):
        for deed in deeds:
            striker.strike(parse_action(deed), victim)
        job.end("rollout")
    assert [hit.kind for hit in striker.hits] == ["stop", "kill"]
    assert striker.missed == deeds


def test_only_black_holes_with_traffic_count(job):
    striker = Striker(job.folder, job.log)
    victim = Victim("rollout", ProcessId.current(), whole_tree=False)
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        url = job.folder.register("rollout", f"http://127.0.0.1:{server.getsockname()[1]}").url
        striker.strike(parse_action("blackhole rollout for 0.1 s"), victim)
        assert striker.hits == []
        held = pool.submit(striker.strike, parse_action("blackhole rollout for 1.5 s"), victim)
        job.wait_for(lambda: job.folder.role_url("rollout") != url, "the black hole")
        with socket.create_connection(("127.0.0.1", urlsplit(job.folder.role_url("rollout")).port)):
            held.result()
    assert [hit.kind for hit in striker.hits] == ["blackhole"]


def test_a_fault_overlaps_until_the_commit_after_an_earlier_one():
    hits = [Hit("trainer", "stop", *span) for span in [(0, 3), (2, 2), (3.5, 3.5), (5, 5)]]
    assert overlapping(hits, commits_mono_s=[1, 4, 6]) == 2


def test_the_seed_fixes_the_faults_and_every_deed_comes():
    spec = SPECS["async-3"]

    def drawn(seed):
        return list(
            itertools.islice(itertools.chain.from_iterable(waves(spec, seed)), len(spec.deeds))
        )

    assert drawn(1) == drawn(1) != drawn(2)
    assert sorted(f"{f.kind} {f.target}" for _, f in drawn(1)) == sorted(spec.deeds)


def test_the_file_shows_a_leak_and_an_incomplete_soak(tmp_path):
    samples = [
        {"step": step, **{m: {"rollout": step / 10} for m in (*growth.MEASURES, "cpu_s")}}
        for step in range(20, 5001, 20)
    ]
    commits = {step: step / 4 for step in range(5001)}
    part = {
        "marks": [growth.mark(step, samples, commits) for step in (500, 5000)],
        "problems": {verdict: [] for verdict in VERDICTS},
        "restarts": 0,
        "commit": "abc",
    }
    save(tmp_path / "soak.json", {"growth": part})
    assert load(tmp_path / "soak.json") == {"growth": part}
    (table,) = json.loads((tmp_path / "soak.json").read_text())["tables"]
    assert ["descriptors", "rollout", "46", "496", "450", "100"] in table["rows"]
    aims = json.loads((tmp_path / "soak.json").read_text())["aims"]
    missed = {name: aim["value"] for name, aim in aims.items() if not aim["met"]}
    assert missed["most descriptors added by a role, step 500 to 5000"] == 450
    assert missed["faults that hit"] == 0
    assert "step time ratio, step 500 to 5000" in aims.keys() - missed.keys()


def test_results_of_another_benchmark_are_refused():
    with pytest.raises(ValueError, match=r"detection\.json holds no soak results"):
        load(pages.RESULTS / "detection.json")
