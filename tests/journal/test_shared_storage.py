"""A journal and a ledger whose run folder several hosts can see."""

from __future__ import annotations

import errno
import fcntl
import shutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest
from journal_cases import make_ledger, member, record, seal

from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.base.host.storage import mount_of
from torchtitan_rl_ft.base.liveness import epochs
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job import run_lock
from torchtitan_rl_ft.job import setup as job
from torchtitan_rl_ft.journal import read_only, readers
from torchtitan_rl_ft.journal.audit import audit
from torchtitan_rl_ft.journal.checkpoint_register import CheckpointRegister
from torchtitan_rl_ft.journal.checkpoints import CheckpointFolder, folder_name
from torchtitan_rl_ft.journal.database import FILE_NAME
from torchtitan_rl_ft.journal.errors import JournalBusy, JournalError, JournalWriteError
from torchtitan_rl_ft.journal.members import process_gone
from torchtitan_rl_ft.journal.protocol import PUBLISH
from torchtitan_rl_ft.journal.store import Journal

OWNER = """
import sys
from pathlib import Path
from journal_cases import seal
from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.journal.store import Journal

journal = Journal.open(Path(sys.argv[1]), events=EventList(), exclusive=True)
for line in sys.stdin:
    if line == "restart the log\\n":
        journal._db.one("PRAGMA wal_checkpoint")
    seal(journal)
    print(flush=True)
"""


@pytest.fixture
def owner(tmp_path):
    """A process that seals a batch of two prompt groups for each call of `owner.seal`."""
    support = str(Path(__file__).parents[1] / "support")
    script = f"import sys; sys.path.append({support!r})\n{OWNER}"
    command = [sys.executable, "-c", script, tmp_path / "journal"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, text=True, **pipes) as process:

        def seal(line: str = "") -> None:
            print(line, file=process.stdin, flush=True)
            assert process.stdout.readline()

        seal()
        yield SimpleNamespace(seal=seal, process=process)
        process.kill()


def test_an_exclusive_journal_is_read_while_it_lives_and_after_a_crash(tmp_path, owner):
    folder = tmp_path / "journal"
    owner.seal()
    found = audit(folder)
    assert found.ok and found.counts["sealed"] == 4
    assert not list(folder.glob("*-shm"))
    with pytest.raises(JournalBusy, match=f"process {owner.process.pid} on"):
        Journal.open(folder, events=EventList(), exclusive=True)

    owner.seal()
    owner.process.kill()
    owner.process.wait()
    assert StoredRun(folder).was_used()
    assert audit(folder).counts["sealed"] == 6
    for exclusive in (True, False):
        with Journal.open(folder, events=EventList(), exclusive=exclusive) as journal:
            assert len(journal.plan) == 3


def test_an_exclusive_owner_waits_for_a_reader_that_came_first(tmp_path):
    with Journal.open(tmp_path, events=EventList(), exclusive=True) as journal:
        seal(journal)
    with ThreadPoolExecutor(1) as thread:
        with read_only.read_journal(tmp_path):
            opening = thread.submit(Journal.open, tmp_path, events=EventList(), exclusive=True)
            assert wait([opening], 0.2).not_done
        with opening.result() as journal:
            assert len(journal.plan) == 1


def test_a_reader_needs_no_copy_and_holds_up_no_write(tmp_path, owner, monkeypatch):
    folder = tmp_path / "journal"
    with monkeypatch.context() as patch:
        patch.delattr(read_only, "_copy")
        with read_only.read_journal(folder) as rows:
            before = (folder / FILE_NAME).stat().st_mtime_ns
            owner.seal(), owner.seal()
            assert rows("SELECT count(*) FROM batches") == [(1,)]
            assert (folder / FILE_NAME).stat().st_mtime_ns == before
    monkeypatch.setattr(readers, "WAIT_S", 0.0)
    assert audit(folder).counts["sealed"] == 6  # a copy: the owner has not written since
    owner.seal()
    monkeypatch.delattr(read_only, "_copy")
    assert audit(folder).counts["sealed"] == 8


def test_a_reader_is_told_if_the_owner_closes_the_file_under_it(tmp_path, monkeypatch):
    monkeypatch.setattr(readers, "WAIT_S", 0.0)
    journal = Journal.open(tmp_path, events=EventList(), exclusive=True)
    with pytest.raises(JournalError, match="try again"), read_only.read_journal(tmp_path):
        seal(journal)
        journal.close()


def test_a_copy_is_made_again_if_the_log_restarts_meanwhile(tmp_path, owner, monkeypatch):
    (tmp_path / "journal" / readers.FILE_NAME).unlink()  # the releases have none
    copy_file, copied = shutil.copyfile, []

    def copy_then_write(source, target):
        copied.append(copy_file(source, target))
        if len(copied) == 1:
            owner.seal("restart the log")

    monkeypatch.setattr(read_only.shutil, "copyfile", copy_then_write)
    found = audit(tmp_path / "journal")
    assert found.ok and found.counts["sealed"] == 4 and len(copied) == 4


def test_a_revoked_member_is_dead_at_once_also_after_a_restart(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    # The pids mean nothing here, although the nodes have this host's name.
    a, b = (
        replace(member(name, n), host=socket.gethostname(), epoch=epochs.grant())
        for n, name in enumerate("ab")
    )
    with Journal.open(tmp_path, events=EventList()) as journal:
        ledger = make_ledger(journal, tmp_path, EventList(), gone=process_gone)
        ledger.attach(a), ledger.attach(b)
        seal(journal)
        commit = record(journal)
        assert ledger.committed(a, commit, {}).duties == (PUBLISH,)
    with Journal.open(tmp_path, events=EventList()) as journal:
        ledger = make_ledger(journal, tmp_path, EventList(), gone=process_gone, mono_s=lambda: 0.0)
        assert ledger.dead_groups() == [] and not ledger.duty(b, PUBLISH, commit.version)[0]
        epochs.revoke(a.epoch)
        assert ledger.dead_groups() == [0]
        assert ledger.committed(b, commit, {}).duties == (PUBLISH,)
        ledger.attach(b)
        assert journal.members() == [b] and journal._meta("epoch:a") is None


def test_two_folders_of_one_version_count_as_one_checkpoint():
    def folder(step: int, suffix: str = "", complete: bool = True) -> CheckpointFolder:
        return CheckpointFolder(step, "t" if complete else None, folder_name(step, "t") + suffix)

    folders = [folder(1), folder(2), folder(2, "-x", False), folder(3), folder(3, "-x")]
    journal = Mock(keeps_position=lambda step: False)
    register = CheckpointRegister(journal, flaw=lambda ref: None, find=lambda: folders, keep=2)
    assert register.removable([]) == ["step-1-t", "step-2-t-x"]
    assert register.removable([folder(2).ref.version]) == ["step-1-t"]


def test_storage_without_locks_is_refused_by_name(tmp_path, monkeypatch):
    for name in ("flock", "lockf"):
        monkeypatch.setattr(fcntl, name, Mock(side_effect=OSError(errno.ENOLCK, "No locks")))
    message = rf"{tmp_path} is on a file system without working locks \(No locks\)"
    with pytest.raises(ConfigError, match=message), run_lock.exclusive(RunFolder(tmp_path)):
        pass
    with pytest.raises(JournalWriteError, match=message):
        Journal.open(tmp_path, events=EventList())


def test_locks_that_exclude_no_other_host_are_refused_on_a_cluster(tmp_path, monkeypatch):
    mounts = [
        SimpleNamespace(mountpoint="/", fstype="ext4", opts="rw"),
        SimpleNamespace(mountpoint=str(tmp_path), fstype="autofs", opts="rw"),
        SimpleNamespace(mountpoint=str(tmp_path), fstype="nfs", opts="rw,vers=3,nolock"),
    ]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    assert mount_of(tmp_path / "run").on_network and not mount_of(Path(f"{tmp_path}2")).on_network
    resolved = resolve([f"--job.dump_folder={tmp_path / 'run'}", "--cluster.launcher=ray"])
    with pytest.raises(ConfigError, match="mounted with nolock"):
        job.prepare(resolved, Mock())


def test_a_second_head_is_told_where_the_first_one_runs(tmp_path, monkeypatch):
    with run_lock.exclusive(RunFolder(tmp_path)):
        first = socket.gethostname()
        monkeypatch.setattr(socket, "gethostname", lambda: "second-head")
        with (
            pytest.raises(ConfigError, match=f"runs on {first}"),
            run_lock.exclusive(RunFolder(tmp_path)),
        ):
            pass
