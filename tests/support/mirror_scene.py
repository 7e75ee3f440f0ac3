"""A killed run with a mirror. It has committed step 5 and saved step 4."""

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import threading
from dataclasses import replace
from unittest import mock

import pytest
from s3_server import URL, S3Server
from upgrade import harness
from upgrade.releases import THIRD
from waiting import wait_for

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.mirror.background import BackgroundMirror
from torchtitan_rl_ft.job.mirror.manifest import Ending, Manifests, block_name
from torchtitan_rl_ft.job.mirror.restore import restore
from torchtitan_rl_ft.job.mirror.store import Store
from torchtitan_rl_ft.job.mirror.upload import Uploader
from torchtitan_rl_ft.job.preflight.checks.mirror import mirror as check_mirror
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.journal import checkpoints
from torchtitan_rl_ft.journal.audit import audit
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.reports.redaction import Redactor
from torchtitan_rl_ft.supervisor.outcome import JobOutcome

END = Ending("complete", 0)
both_stores = pytest.mark.parametrize("scene", ["path", "s3"], indirect=True)
on_s3 = pytest.mark.parametrize("scene", ["s3"], indirect=True)


class Scene:
    def __init__(self, run, url, files, server, capsys):
        self.run, self.url, self.files, self.server, self._capsys = run, url, files, server, capsys
        keys = {"checkpoint.mirror": url}
        self.job = Resolved.read(run).with_overrides([Override(*item) for item in keys.items()])
        self.job.write()

    def change(self, keys):
        self.job = self.job.with_overrides([Override(*item) for item in keys.items()])

    def save_step_5(self):
        """Add a checkpoint with other bytes than that of step 4."""
        (old,) = self.run.glob("checkpoint/step-4-*")
        with Journal.open(self.run / "journal", events=EventList()) as journal:
            token = journal.tip.history_id
        new = shutil.copytree(old, old.with_name(checkpoints.folder_name(5, token)))
        flip(*new.glob("*.distcp"))
        marks = checkpoints.mark_files(new, checkpoints.file_names(new))
        checkpoints.write_marker(
            new, replace(checkpoints.read_marker(old), step=5, token=token, files=marks)
        )

    def export(self, name, step, size=100):
        """Write an export with new weights."""
        (folder := self.run / name).mkdir(exist_ok=True)
        (folder / "export.json").write_text(
            json.dumps({"written_by": "torchtitan_rl_ft", "step": step})
        )
        (folder / "new").write_bytes(os.urandom(size))
        (folder / "new").replace(folder / "model.safetensors")
        return content(folder)

    def exports(self, name):
        return list(filter(None, map(content, sorted(self.files.glob(f"{name}-step-*")))))

    def job_in(self, folder):
        return self.job.with_choice("job.dump_folder", str(self.run.parent / folder), "test")

    def uploader(self, folder="run"):
        return Uploader(self.job_in(folder), Redactor())

    def upload(self, folder="run"):
        (uploader := self.uploader(folder)).update(END)
        return uploader

    def start(self, folder):
        """What a job does about its mirror before it reads its folder."""
        start = Start(self.job_in(folder), Command.RUN)
        assert False not in [finding.ok for finding in check_mirror(start)]
        if start.downloads:
            restore(start.job)
        return start.job.run_folder.path

    def held(self):
        return Manifests(Store(self.url)).newest

    def command(self, *words, code=0):
        self._capsys.readouterr()
        found = cli.main(list(map(str, words)))
        said = "".join(self._capsys.readouterr())
        assert found == code, said
        return said


@pytest.fixture
def release():
    return THIRD


@pytest.fixture
def scene(tmp_path, monkeypatch, request, capsys, release):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    run = harness.unpack(tmp_path, release)
    if getattr(request, "param", "path") == "s3":
        with S3Server(tmp_path / "s3", monkeypatch) as server:
            yield Scene(run, URL, server.files, server, capsys)
            _end_uploads()
    else:
        yield Scene(run, str(tmp_path / "my mirror [1]"), tmp_path / "my mirror [1]", None, capsys)


def _end_uploads():
    """One that a failed test has left would make its next client without the server's address."""
    for thread in threading.enumerate():
        mirror = getattr(getattr(thread, "_target", None), "__self__", None)
        if isinstance(mirror, BackgroundMirror):
            asyncio.run(mirror.finish(JobOutcome(130, "the test is over"), None))
    wait_for_requests()


def wait_for_requests():
    wait_for(lambda: "checkpoint.mirror" not in [t.name for t in threading.enumerate()], "", 60)


def content(folder, pattern="**/*"):
    return {str(p.relative_to(folder)): p.read_bytes() for p in folder.glob(pattern) if p.is_file()}


def objects(manifest):
    """The names of all that it needs in the store."""
    entries = manifest.files.values()
    blocks = {block_name(block) for entry in entries if not entry.whole for block in entry.blocks}
    return blocks | {entry.whole for entry in entries if entry.whole}


def state(run):
    found = audit(run / "journal")
    assert found.ok, found.problems
    patterns = "checkpoint/step-4-*/*", "export*/*", "eval/*", "metrics.jsonl", "transcripts.jsonl"
    return found.counts, [content(run, pattern) for pattern in patterns]


def tip(run):
    with Journal.open(run / "journal", events=EventList()) as journal:
        return journal.tip.step


def flip(path):
    path.write_bytes(bytes([path.read_bytes()[0] ^ 1]) + path.read_bytes()[1:])


class Killed(BaseException):
    pass


@contextlib.contextmanager
def killed_at(nth, owner, name):
    calls, original = itertools.count(1), getattr(owner, name)

    def call(*arguments):
        if next(calls) >= nth:
            raise Killed
        return original(*arguments)

    with mock.patch.object(owner, name, call), contextlib.suppress(Killed):
        yield
    wait_for_requests()
