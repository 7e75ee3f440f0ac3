"""Hosts that share a home folder and a run folder do not judge one another's pids and locks."""

import contextlib
import json
import os
import socket
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.host import storage
from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.base.liveness import epochs
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder, state_home
from torchtitan_rl_ft.base.session_folder import ServingAt, SessionFolder, SessionRecord
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job import run_lock
from torchtitan_rl_ft.job import setup as job
from torchtitan_rl_ft.job.preflight.checks.run_folder import writable
from torchtitan_rl_ft.job.preflight.findings import warning
from torchtitan_rl_ft.job.roles import supervisor
from torchtitan_rl_ft.job.session import Session, record_gpus, require_same_gpus
from torchtitan_rl_ft.serving.session import reaper


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.mark.parametrize(
    ("host", "survives"), [("other", True), (socket.gethostname(), False)], ids=["other", "same"]
)
def test_a_grant_removes_only_the_dead_epochs_of_its_own_host(monkeypatch, host, survives):
    epoch = epochs.grant()
    with monkeypatch.context() as there:
        there.setattr(socket, "gethostname", lambda: host)
        there.setattr(ProcessId, "alive", lambda _: False)
        epochs.grant()
    assert epochs.is_valid(epoch) is survives


def test_a_kept_serving_role_of_an_earlier_release_can_read_an_epoch():
    pid, start_time = os.readlink(state_home() / "epochs" / epochs.grant()).split()
    assert ProcessId(int(pid), float(start_time)) == ProcessId.current()


def test_the_session_of_another_host_is_neither_reaped_nor_called_dead(capsys):
    folder, serving = SessionFolder("s"), ServingAt(1, -1.0, "other", "", "")
    folder.write(SessionRecord("s", "", serving, unowned_since_boot_s=-1000.0))
    engine = {
        "slot": 0, "group": "policy", "duty": "active", "url": "", "fingerprint": "",
        "processes": [{"pid": 2**22 + 1, "start_time": 1.0, "log": ""}],
        "members": [], "scratch": None, "shared_memory": [], "bootstrap_port": None,
    }  # fmt: skip
    folder.engines.write_text(json.dumps({"0": engine}))
    reaper.watch(folder)
    cli.main(["status", "s"])
    assert "engine-0  unknown" in capsys.readouterr().out


# The lock of a lost head ------------------------------------------------------------------


@pytest.fixture
def old_head(tmp_path, monkeypatch):
    """Holds the lock of `tmp_path` until it is closed."""
    with contextlib.ExitStack() as held:
        with monkeypatch.context() as there:
            there.setattr(socket, "gethostname", lambda: "old-head")
            held.enter_context(run_lock.exclusive(RunFolder(tmp_path)))
        yield held


@pytest.fixture
def clock(monkeypatch):
    """A sleep takes no time, and calls `tick` with the seconds so far."""

    def sleep(seconds):
        clock.now_s += seconds
        clock.tick(clock.now_s)

    clock = SimpleNamespace(now_s=0.0, tick=id, sleep=sleep, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(run_lock, "time", clock)
    return clock


def test_a_resume_goes_on_when_the_lock_expires(tmp_path, old_head, clock, capsys):
    clock.tick = lambda now_s: now_s > 90 and old_head.close()
    with run_lock.exclusive(RunFolder(tmp_path), wait=True):
        assert 90 < clock.now_s < 91
    assert capsys.readouterr().err.count("waiting up to 600 s for host old-head") == 1


@pytest.mark.parametrize(("auto_continue", "waited_s"), [(True, 600), (False, 0)])
def test_only_a_resume_waits_and_not_forever(tmp_path, old_head, clock, auto_continue, waited_s):
    keys = [f"--job.dump_folder={tmp_path}", f"--recovery.auto_continue_train={auto_continue}"]
    with pytest.raises(ConfigError, match="It runs on old-head"):
        supervisor.main(resolve(keys))
    assert clock.now_s == pytest.approx(waited_s, abs=1)


def test_nobody_waits_for_a_job_on_the_same_host(tmp_path, clock):
    folder = RunFolder(tmp_path)
    with (
        run_lock.exclusive(folder),
        pytest.raises(ConfigError),
        run_lock.exclusive(folder, wait=True),
    ):
        pass
    assert clock.now_s < 1


# Mounts -----------------------------------------------------------------------------------


def mount(monkeypatch, kind, device="", options="rw"):
    found = SimpleNamespace(mountpoint="/", fstype=kind, device=device, opts=options)
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: [found])


@pytest.mark.parametrize(
    ("kind", "device"),
    [("fuse.gcsfuse", "bucket"), ("fuse.s3fs", "s3fs"), ("fuse", "mountpoint-s3")],
)
def test_an_object_store_is_refused_unless_one_host_resumes_a_run_there(
    tmp_path, monkeypatch, kind, device
):
    mount(monkeypatch, kind, device)
    for launcher in (["--cluster.launcher=ray"], []):
        with pytest.raises(ConfigError, match="an object store .* set job.dump_folder") as error:
            job.prepare(resolve([f"--job.dump_folder={tmp_path}", *launcher]), Mock())
    start = Mock(job=resolve([f"--job.dump_folder={tmp_path}"]))
    with pytest.raises(ConfigError, match="an object store"):
        list(writable(start))

    monkeypatch.setattr(job.start_state, "holds_run", lambda _: True)
    assert list(writable(start)) == [warning(str(error.value))]
    with pytest.raises(ConfigError, match="an object store"):
        job.check_mount(resolve([f"--job.dump_folder={tmp_path}", "--cluster.launcher=ray"]))


@pytest.mark.parametrize(
    ("kind", "options"), [("nfs", "rw,vers=3"), ("nfs4", "rw,vers=4.2"), ("fuse.glusterfs", "rw")]
)
def test_a_file_system_with_locks_is_accepted(tmp_path, monkeypatch, kind, options):
    mount(monkeypatch, kind, options=options)
    assert storage.sharing_problem(tmp_path) is None


# The kept session of a lost host ----------------------------------------------------------


@pytest.fixture
def preempted(tmp_path, monkeypatch):
    mount(monkeypatch, "nfs4")
    session = Session(resolve([f"--job.dump_folder={tmp_path}", "--rollout.session_id=s"]))
    serving = ServingAt(1, 1.0, "other", "", "")
    session.folder.write(SessionRecord("s", "", serving, run_folder=str(tmp_path), retain_ttl_s=60))
    with session.folder.serving_lock(), session.folder.reaper_lock():
        return session


def test_a_job_on_a_new_host_forgets_a_session_whose_locks_are_free(preempted):
    assert preempted.available() is None and preempted.folder.read() is not None
    preempted.take_over()
    assert preempted.serving is None and preempted.folder.read() is None


@pytest.mark.parametrize("lock", ["serving_lock", "reaper_lock"])
def test_a_session_that_still_runs_on_the_old_host_stays(preempted, lock):
    with getattr(preempted.folder, lock)(), pytest.raises(ConfigError, match="served on other"):
        preempted.take_over()


@pytest.mark.parametrize(
    ("changed", "code"), [({}, 1), ({"run_folder": "/another"}, 2), ({"by_hand": True}, 2)]
)
def test_a_retry_may_outwait_its_own_session(preempted, changed, code):
    preempted.folder.write(replace(preempted.folder.read(), **changed))
    with preempted.folder.serving_lock(), pytest.raises(ConfigError) as refused:
        preempted.take_over()
    assert refused.value.exit_code == code


@pytest.mark.parametrize(
    ("before", "now", "code"), [("GPU-a", "", 1), ("", "GPU-a", 1), ("GPU-a", "GPU-b", 2)]
)
def test_gpus_without_a_uuid_may_be_the_sessions(preempted, before, now, code):
    with assume_gpus([Gpu("0", uuid=before)]):
        record_gpus(preempted.folder)
    with assume_gpus([Gpu("0", uuid=now)]), pytest.raises(ConfigError) as refused:
        require_same_gpus(preempted.folder)
    assert refused.value.exit_code == code


@pytest.mark.parametrize(("kind", "options"), [("nfs", "nolock"), ("fuse.sshfs", "rw")])
def test_locks_that_may_be_per_host_prove_nothing(preempted, monkeypatch, kind, options):
    mount(monkeypatch, kind, options=options)
    with pytest.raises(ConfigError, match="served on other"):
        preempted.take_over()
