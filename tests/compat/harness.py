"""Drives the `torchtitan` command as a user does. Imports nothing of the package."""

import contextlib
import hashlib
import json
import os
import re
import shutil
import socket
import sqlite3
import subprocess
import sys
import tarfile
import time
from pathlib import Path

import psutil

from .releases import FIRST

PLUGIN = Path(__file__).with_name("plugin")
COMMAND = (sys.executable, "-m", "torchtitan_rl_ft")
TOKEN = "token-of-the-compatibility-tests"
TIMEOUT_S = 240
PLACEHOLDERS = ("/WORKSPACE", "released.invalid")


def unpack(folder, release=FIRST):
    """Extract the killed job: run/, session/, job.toml and its inputs. Returns the run folder."""
    with tarfile.open(release.folder / "killed_run.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    relocate(folder, release, PLACEHOLDERS, (str(folder.resolve()), socket.gethostname()))
    return folder / "run"


def relocate(folder, release, old, new):
    """Rewrite what a job stored, from one (working folder, host name) to another."""
    (old_path, old_host), (path, host) = old, new
    rewrite(
        folder, lambda x: re.sub(rf"\b{re.escape(old_host)}\b", host, x).replace(old_path, path)
    )
    edit_journal(folder, "UPDATE checkpoints SET path = replace(path, ?, ?)", old_path, path)
    edit_journal(folder, "UPDATE members SET host = ?", host)
    if (history := folder / "run/plugins/history.json").exists():
        before, after = (plugin_fingerprint(folder, release, at) for at in (old_path, path))
        assert before in history.read_text()
        history.write_text(history.read_text().replace(before, after))


def rewrite(folder, change):
    """Apply `change` to the text files of a job. The cut of its event log stays at its line."""
    if (cut := folder / "run/events.recent/1.start").exists():
        log = (folder / "run/events.jsonl").read_bytes()
        before = log[: log.index(b"\n", int(cut.read_text()) - 1) + 1]
        cut.write_text(str(len(change(before.decode()).encode())))
    patterns = ("*/**/*.json*", "run/leases/*", "session/memory")
    for file in (file for pattern in patterns for file in folder.glob(pattern)):
        file.write_text(change(file.read_text()))


def plugin_fingerprint(folder, release, path):
    """How a release identifies the plug-ins of its job, if that is in `path`."""
    source = Path(release.plugins[0].partition(":")[0].format(folder)).read_text()
    text = "".join(spec.format(path) + source for spec in release.plugins)
    return hashlib.sha256(text.encode()).hexdigest()


def edit_journal(folder, statement, *values):
    journal = sqlite3.connect(folder / "run/journal/journal.sqlite", isolation_level=None)
    with contextlib.closing(journal):
        return journal.execute(statement, values).fetchall()


def read_lines(path):
    """The complete lines of a JSONL file that may still grow."""
    return [json.loads(x) for x in path.read_text().split("\n")[:-1]] if path.exists() else []


class Workspace:
    """A working folder with its own serving sessions. Ends its processes on exit."""

    def __init__(self, path, release=FIRST):
        self.path, self.run, self.release = path, path / "run", release
        self.sessions = path / "state" / "torchtitan_rl_ft" / "sessions"
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("TORCHTITAN_RL_FT_")}
        imports = [str(PLUGIN), str(path), *filter(None, [self.env.get("PYTHONPATH")])]
        self.env |= {
            "XDG_STATE_HOME": str(path / "state"),
            "HF_HUB_OFFLINE": "1",
            "TORCHTITAN_RL_FT_TOKEN": TOKEN,
            "PYTHONPATH": os.pathsep.join(imports),
        }
        self.job = None
        self.processes = set()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.job is None:
            return
        try:
            self.command("stop", "run")
        finally:
            for process in self.processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            self.job.wait()

    def restore(self):
        """Put the killed run and its dead serving session in place."""
        unpack(self.path, self.release)
        shutil.copytree(self.path / "session", self.sessions / "released")
        return self

    def command(self, *words):
        return subprocess.run(
            [*COMMAND, *map(str, words)],
            env=self.env,
            cwd=self.path,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )

    def output(self, *words):
        done = self.command(*words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def json(self, *words):
        return json.loads(self.output(*words, "--json"))

    def start(self, *words):
        with open(self.path / "job.log", "ab") as log:
            self.job = subprocess.Popen(
                [*COMMAND, *(str(self.path if x == PLACEHOLDERS[0] else x) for x in words)],
                env=self.env,
                cwd=self.path,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.processes.add(psutil.Process(self.job.pid))

    def wait_for(self, condition):
        """Poll `condition` while the job runs."""
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline, self.log()
            if self.job.poll() is not None:
                assert condition(), self.log()
                return
            self.processes.update(psutil.Process(self.job.pid).children(recursive=True))
            time.sleep(0.05)

    def wait_steps(self, n):
        target = self.step() + n
        self.wait_for(lambda: self.step() >= target)

    def wait_for_session(self, state):
        deadline = time.monotonic() + TIMEOUT_S
        while (found := self.json("status", "run")["state"]) != state:
            assert time.monotonic() < deadline, f"the session is {found!r}, not {state!r}"

    def exit_code(self):
        self.wait_for(lambda: self.job.poll() is not None)
        return self.job.returncode

    def log(self):
        return (self.path / "job.log").read_text()[-4000:]

    def metrics(self):
        return read_lines(self.run / "metrics.jsonl")

    def step(self):
        return max((row["step"] for row in self.metrics()), default=0)
