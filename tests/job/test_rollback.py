"""`torchtitan rollback`, and copied runs, on the killed runs of the releases. Each has committed
step 5 and saved step 4."""

import errno
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import traceback
from pathlib import Path
from unittest import mock

import pytest
from upgrade import harness
from upgrade.releases import FIRST, RELEASES, THIRD

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.events.log import EventList, Kind, read_events
from torchtitan_rl_ft.base.run_folder import ProcessId, RoleAddress, RunFolder
from torchtitan_rl_ft.config.derived import homes
from torchtitan_rl_ft.config.derived.session_identity import identify
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job import run_lock, setup
from torchtitan_rl_ft.job.resuming import Resume
from torchtitan_rl_ft.job.rollback import applying
from torchtitan_rl_ft.job.session import Session
from torchtitan_rl_ft.job.upgrade.folder import upgrade
from torchtitan_rl_ft.journal.step_metrics import StepMetrics
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.reports.following import DETAIL_S, follower_of

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]


@pytest.fixture
def run(tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return harness.unpack(tmp_path, getattr(request, "param", THIRD))


@pytest.fixture
def command(capsys):
    def call(*words, code=0):
        capsys.readouterr()
        found = cli.main(list(map(str, words)))
        out, err = capsys.readouterr()
        assert found == code, out + err
        return json.loads(out) if "--json" in words else out + err

    return call


def content(folder):
    return {str(p.relative_to(folder)): p.is_file() and p.read_bytes() for p in folder.rglob("*")}


def assert_at(command, run, step):
    report, status = command("report", run, "--json"), command("status", run, "--json")
    assert report["outcome"].startswith("rolled back") and report["notes"] == []
    assert report["reward_steps"] == list(range(1, step + 1))
    assert (status["last_step"] or 0, status["run"]["step"]) == (step, step)
    assert report["checkpoint_step"] == (4 if step else None)
    assert all(n <= step for n in [*dict(report["evaluations"]), *report["export_steps"]])
    assert all(int(p.stem.split("-")[1]) <= step for p in run.glob("*/step-*"))
    assert all(int(p.stem) <= step for p in [*run.glob("rollouts/*"), *run.glob("trained/*")])
    if (run / "eval.json").exists():
        assert json.loads((run / "eval.json").read_text())["step"] == step // 4 * 4
    ledger = command("report", run, "--ledger", "--json")
    assert ledger["tip"]["step"] == step
    assert ledger["prompts"]["sealed"] == ledger["prompts"]["accepted"] == 0
    ended = {g["group_id"] for g in ledger["groups"] if g["state"] != "pending"}
    assert {line["group"] for line in harness.read_lines(run / "transcripts.jsonl")} <= ended
    with Journal.open(run / "journal", events=EventList()) as journal:  # as the next job does
        StepMetrics(run / "metrics.jsonl", journal).flush(final=True)
        assert journal.started_groups() == {}
    assert len(harness.read_lines(run / "metrics.jsonl")) == step


@pytest.mark.parametrize("run", RELEASES, indirect=True, ids=str)
def test_a_released_run_goes_back_again_and_again(run, command):
    assert "first trains step 5 again" in command("rollback", run, "--to-step", 5)
    assert_at(command, run, 5)
    said = command("rollback", run, "--to-step", 4)
    assert "training and metrics of step 5" in said and "dumps of step 5" in said
    assert f"torchtitan run --run-folder {run}\n" in said
    assert_at(command, run, 4)
    saved = "steps 2, 4" if any(run.glob("checkpoint/step-2-*")) else "step 4"
    assert f"checkpoints of {saved}" in command("rollback", run, "--to-step", 0)
    assert_at(command, run, 0)


def hide(export, step, linked):
    """Leave what a kill between the two renames of a swap leaves."""
    shutil.rmtree(export, ignore_errors=True)
    if linked:
        export.symlink_to(export := export.parents[1] / "large disk")
    (hidden := export.with_name(f".{export.name}.previous")).mkdir()
    record = {"written_by": "torchtitan_rl_ft", "step": step}
    (hidden / "export.json").write_text(json.dumps(record))
    return hidden


@pytest.mark.parametrize("linked", [False, True])
def test_a_later_export_goes_although_a_killed_swap_has_hidden_it(run, command, linked):
    hidden = hide(run / "export", 5, linked)
    assert "export/ of step 5" in command("rollback", run, "--to-step", 4)
    assert not hidden.exists() and not (run / "export").exists()


@pytest.mark.parametrize("linked", [False, True])
def test_a_copy_has_the_best_export_although_a_killed_swap_has_hidden_it(run, command, linked):
    hidden = hide(run / "export_best", 3, linked)
    before = content(run)
    command("rollback", run, "--to-step", 4, "--into", new := run.with_name("new"))
    assert content(new / "export_best") == content(hidden) and content(run) == before


@pytest.mark.parametrize("run", RELEASES, indirect=True, ids=str)
def test_into_and_a_dry_run_change_no_byte_of_the_original(run, command):
    before = content(run)
    assert "samples" in command("rollback", run, "--to-step", 4, "--dry-run")
    for step in (0, 4, 5):
        new = run.parent / "new runs" / f"at {step}"
        command("rollback", run, "--to-step", step, "--into", new)
        assert_at(command, new, step)
        job = Resolved.read(new)
        assert identify(job).id != identify(Resolved.read(run)).id
        assert Resume(job).position().startswith(f"from step {step // 4 * 4} ")
    assert content(run) == before


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("run --to-step 3", "cannot be trained again from one. Possible steps: 0, 4 to 5"),
        ("run --to-step 6", "the run is at step 5"),
        ("run --to-step -1", "Possible steps"),
        ("absent --to-step 1", "is not a run folder"),
        ("run --to-step 4 --into run/new", "name a folder outside"),
        ("run --to-step 4 --into run", "name a folder outside"),
        ("run --to-step 4 --into .", "is in use"),
        ("run --to-step 4 --into job.toml", "is in use"),
        ("run --to-step 4 --into job.toml/new", "is not a directory"),
        ("run --to-step 4 --rl.seed 1", "takes no --section.key"),
    ],
)
def test_bad_input_changes_nothing(run, command, words, message):
    (run / run_lock.LOCK_FILE).touch()
    before = content(run.parent)
    assert message in command("rollback", *words.split(), code=2)
    assert content(run.parent) == before


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("checkpoint/*/*.distcp", "its SHA-256 differs. Possible steps: 0\n"),
        ("journal/batches/5-*", "Possible steps: 0, 4\n"),
        ("journal/journal.sqlite", "not a readable journal"),
        ("weights/versions.json", "cannot be read"),
    ],
)
def test_damage_is_found_before_anything_is_discarded(run, command, pattern, message):
    if pattern.startswith("weights/"):  # it is read only after the migration
        upgrade(RunFolder(run))
    (file,) = run.glob(pattern)
    file.write_bytes(b"\xff" + file.read_bytes()[1:])
    (run / run_lock.LOCK_FILE).touch()
    before = content(run)
    assert message in command("rollback", run, "--to-step", 5, code=2)
    assert content(run) == before


def test_a_job_and_a_rollback_exclude_each_other(run, command):
    folder = RunFolder(run)
    with run_lock.exclusive(folder):
        (run / run_lock.LOCK_FILE).write_text("node-7")
        for more in ([], ["--into", "new"]):
            assert "a job on node-7" in command("rollback", run, "--to-step", 4, *more, code=2)
    for to_write in (True, False):
        with applying.stopped(folder, to_write=to_write), pytest.raises(ConfigError):
            run_lock.exclusive(folder).__enter__()
    folder.register("lighthouse", "")
    assert "the role lighthouse is running" in command("rollback", run, "--to-step", 4, code=2)


def test_a_user_at_a_terminal_is_asked(run, command, monkeypatch):
    for stream in (sys.stdin, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    monkeypatch.setattr("builtins.input", lambda: "")
    assert "nothing was changed" in command("rollback", run, "--to-step", 4, code=130)
    assert "at step 5" in command("rollback", run, "--to-step", 4, "--yes")


def test_the_kept_session_ends_with_its_own_run_only(run, command):
    session = Session(Resolved.read(run)).folder
    shutil.copytree("session", session.path)
    command("rollback", shutil.copytree(run, "copy"), "--to-step", 4)
    command("stop", "copy")
    assert session.read() is not None
    assert "serving session released" in command("rollback", run, "--to-step", 4)
    assert session.read() is None


@pytest.mark.parametrize("step", [0, 4])
def test_the_snapshots_of_a_long_run_stay_valid(run, command, step):
    for detail_s in (None, DETAIL_S):
        follower = follower_of(Resolved.read(run), detail_s)
        follower.poll()
        follower.save()
    wall_s = command("report", run, "--json")["wall_s"]
    command("rollback", run, "--to-step", step)
    assert follower_of(Resolved.read(run)).model.totals[Kind.COMMIT] == 5
    assert_at(command, run, step)
    assert command("report", run, "--json")["wall_s"] == wall_s


def test_the_next_command_finishes_what_a_full_disk_has_interrupted(run, command):
    full = mock.patch("shutil.copyfile", side_effect=OSError(errno.ENOSPC, "full"))
    with full, pytest.raises(SystemExit) as ended:
        command("rollback", run, "--to-step", 4)
    assert ended.value.code == 75
    assert "finished an interrupted rollback to step 4" in command("status", run)
    assert_at(command, run, 4)


def killed_at(nth, *words):
    """Kill a command before its nth change of a file or commit. False if it has fewer."""
    if (pid := os.fork()) == 0:
        left, connect = iter(range(nth - 1)), sqlite3.connect

        def tick(counts):
            if counts and next(left, None) is None:
                os.kill(os.getpid(), signal.SIGKILL)

        def traced(*args, **kwargs):
            db = connect(*args, **kwargs)
            db.set_trace_callback(lambda sql: tick(sql == "COMMIT"))
            return db

        sqlite3.connect, changes = traced, ("os.rename", "os.remove", "os.rmdir", "shutil.copyfile")
        sys.addaudithook(lambda event, _: tick(event in changes))
        try:
            os._exit(cli.main(list(map(str, words))))
        finally:
            traceback.print_exc()
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in (0, -signal.SIGKILL)
    return bool(code)


def state(command, run):
    ledger = command("report", run, "--ledger", "--json")
    kinds = [event.kind for event in read_events(run / "events.jsonl")]
    unstable = ("journal/journal.", "journal/owner.", "events.", ".rollback.", "weights/.versions.")
    return ledger, kinds, {k: v for k, v in content(run).items() if not k.startswith(unstable)}


def test_a_kill_at_any_point_leaves_the_run_before_or_after(run, command):
    (run / run_lock.LOCK_FILE).touch()
    upgrade(RunFolder(run))  # tests/upgrade/ kills the migration
    Journal.open(run / "journal", events=EventList()).close()
    shutil.copytree(run, "backup")
    before = state(command, run)
    command("rollback", run, "--to-step", 0)
    after, found, killed = state(command, run), [], True
    while killed:
        shutil.rmtree(run)
        shutil.copytree("backup", run)
        killed = killed_at(len(found) + 1, "rollback", run, "--to-step", 0)
        found.append([before, after].index(state(command, run)))
    assert found == sorted(found) and found.count(0) > 1 and found.count(1) > 40


def test_a_killed_copy_leaves_no_run(run, command):
    before, nth = content(run), 1
    while killed_at(nth, "rollback", run, "--to-step", 4, "--into", "new"):
        if Path("new").exists():
            break
        nth += 9
    assert nth > 30 and content(run) == before and not Path(".new.partial").exists()
    assert_at(command, run.parent / "new", 4)


# Copies by other means ----------------------------------------------------------------------


def store_checkpoints_in(run, folder, *, link=False):
    """As if the release had run with this absolute checkpoint.folder, or with a link to it."""
    (run / "checkpoint").rename(folder)
    if link:
        return (run / "checkpoint").symlink_to(folder)
    replace = "UPDATE checkpoints SET path = replace(path, ?, ?)"
    harness.edit_journal(run.parent, replace, str(run / "checkpoint"), str(folder))
    stored = json.loads((run / "config.resolved.json").read_text())
    stored["values"]["checkpoint"]["folder"] = str(folder)
    (run / "config.resolved.json").write_text(json.dumps(stored))


def listed_checkpoint(job):
    with Journal.open(job.run_folder.journal, events=EventList()) as journal:
        former = homes.former_homes(job.run_folder)
        return Path(homes.own_checkpoint(job, former, journal.checkpoints[0].path))


@pytest.mark.parametrize("run", [FIRST], indirect=True, ids=str)
@pytest.mark.parametrize("absolute", [False, True])
@pytest.mark.parametrize("how", [shutil.copytree, shutil.move])
def test_a_copied_or_moved_run_uses_its_own_files(run, how, absolute):
    keys = ["--rollout.session_id=released"]
    if absolute:
        store_checkpoints_in(run, run / "saved")
        keys.append(f"--checkpoint.folder={run / 'saved'}")
    new = how(run, run.with_name("new"))
    for _ in range(2):  # the first start replaces the stored configuration
        job = resolve(["--job.config_file=job.toml", "--job.dump_folder=new", *keys])
        assert (identify(job).id == "released") == (how is shutil.move)
        assert identify(job).id == identify(Resolved.read(new)).id
        setup.prepare(job, Session(job))
        found = listed_checkpoint(job)
        assert found.is_dir() and found.parent == new / ("saved" if absolute else "checkpoint")
        assert f"{run}/" not in (new / "weights/versions.json").read_text()


@pytest.mark.parametrize("link", [False, True])
def test_checkpoints_outside_the_run_belong_to_the_original(run, command, link):
    store_checkpoints_in(run, outside := run.with_name("outside"), link=link)
    before = content(outside)
    copy = shutil.copytree(run, run.with_name("copy"), symlinks=True)
    assert not listed_checkpoint(Resolved.read(copy)).exists()
    with pytest.raises(ConfigError, match=f"without its checkpoints: copy {outside} to {copy}"):
        Resume(Resolved.read(copy)).check()
    command("rollback", copy, "--to-step", 0)
    command("rollback", run, "--to-step", 4, "--into", "new")
    assert content(outside) == before

    moved = run.rename(run.with_name("moved"))
    harness.unpack(run.parent, FIRST)  # another run takes its place
    assert listed_checkpoint(Resolved.read(moved)).resolve().parent == outside
    job = resolve(["--job.dump_folder=new", f"--checkpoint.folder={outside}"])
    found = listed_checkpoint(job)
    assert found.is_dir() and found.parent == run.parent / "new/checkpoint"


def test_the_copy_of_a_running_job_has_no_processes(run, command):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as supervisor:
        process, host = ProcessId.of(supervisor.pid), os.uname().nodename
        address = RoleAddress("supervisor", "", process.pid, process.start_time, 1, host)
        RunFolder(run).announce(address)
        shutil.copytree(run, "copy")
        assert "nothing is running" in command("stop", "copy")
        assert "no job is running" in command("chaos", "copy", "kill rollout", code=2)
        assert command("status", "copy", "--json")["roles"] == []
        command("rollback", "copy", "--to-step", 4)
        assert supervisor.poll() is None
