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

from . import stored_mirror
from .releases import FIRST, FOURTH

PLUGIN = Path(__file__).with_name("plugin")
COMMAND = (sys.executable, "-m", "torchtitan_rl_ft")
TOKEN = "token-of-the-compatibility-tests"
TIMEOUT_S = 240
PLACEHOLDERS = ("/WORKSPACE", "released.invalid")


def unpack(folder, release=FIRST):
    """Extract the killed job: run/, session/, job.toml, its inputs, and mirror/ if it had one.
    Returns the run folder."""
    extract(release.folder / "killed_run.tar.xz", folder)
    relocate(folder, release, PLACEHOLDERS, (str(folder.resolve()), socket.gethostname()))
    upgrade_job_file(folder)
    return folder / "run"


def unpack_mirror(folder, release=FOURTH, *, same_path=False, completed=False):
    """Extract what a new machine has: job.toml, its inputs and mirror/. Returns the mirror.

    Another host wrote it a day ago, and was killed in step 6 or has `completed` the run. With
    `same_path`, that host's working folder was `folder` too.
    """
    extract(release.folder / "killed_run.tar.xz", folder)
    for lost in ("run", "session"):
        shutil.rmtree(folder / lost)
    if completed:
        shutil.rmtree(folder / "mirror")
        extract(release.folder / "completed_mirror.tar.xz", folder)
    if same_path:
        relocate(folder, release, PLACEHOLDERS, (str(folder.resolve()), PLACEHOLDERS[1]))
    for file in folder.glob("mirror/*.json"):
        os.utime(file, (time.time() - 86400,) * 2)
    upgrade_job_file(folder)
    return folder / "mirror"


def upgrade_job_file(folder):
    """Take the changelog's upgrade steps in the user's own file. What the run stored stays."""
    file = folder / "job.toml"
    text = re.sub(r"(?m)^max_reward_failures = .*\n", "", file.read_text())
    file.write_text(text.replace('weight_transport = "nixl"', 'weight_transport = "memory"'))


def extract(file, folder):
    with tarfile.open(file) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)


def copies_of_the_run(folder):
    """The folders with a run/ to edit: this one, and the content of its mirror."""
    if (folder / "run").exists():
        yield folder
    if (folder / "mirror").exists():
        with stored_mirror.opened(folder / "mirror") as content:
            yield content


def relocate(folder, release, old, new):
    """Rewrite what a job stored, from one (working folder, host name) to another."""
    (old_path, old_host), (path, host) = old, new
    for copy in copies_of_the_run(folder):
        rewrite(
            copy, lambda x: re.sub(rf"\b{re.escape(old_host)}\b", host, x).replace(old_path, path)
        )
        edit_journal(copy, "UPDATE checkpoints SET path = replace(path, ?, ?)", old_path, path)
        edit_journal(copy, "UPDATE members SET host = ?", host)
        for code in [*copy.glob("run/inputs/*/code")]:  # it has each file under its full path
            os.renames(code / old_path.lstrip("/"), code / path.lstrip("/"))
        history = copy / "run/plugins/history.json"
        if release.plugins and history.exists():
            before, after = (plugin_fingerprint(folder, release, at) for at in (old_path, path))
            assert before in history.read_text()
            history.write_text(history.read_text().replace(before, after))


def rewrite(folder, change):
    """Apply `change` to the text files of a job. The cut of its event log stays at its line."""
    if (cut := folder / "run/events.recent/1.start").exists():
        log = (folder / "run/events.jsonl").read_bytes()
        before = log[: log.index(b"\n", int(cut.read_text()) - 1) + 1]
        cut.write_text(str(len(change(before.decode()).encode())))
    patterns = ("*/**/*.json*", "run/inputs/*/data/*.files", "run/leases/*", "session/memory")
    for file in (file for pattern in patterns for file in folder.glob(pattern)):
        if not file.is_relative_to(folder / "mirror"):
            file.write_text(change(file.read_text()))


def plugin_fingerprint(folder, release, path):
    """How a release identifies the plug-ins of its job, if that is in `path`."""
    files = {spec: folder / f"{Path(spec.partition(':')[0]).stem}.py" for spec in release.plugins}
    text = "".join(spec.format(path) + file.read_text() for spec, file in files.items())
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
        self.words = release.todays_job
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

    def start(self, *words, program=COMMAND):
        """A job has local models and data, and HF_HUB_OFFLINE would make its start cold."""
        env = {name: value for name, value in self.env.items() if name != "HF_HUB_OFFLINE"}
        with open(self.path / "job.log", "ab") as log:
            self.job = subprocess.Popen(
                [*program, *(str(self.path if x == PLACEHOLDERS[0] else x) for x in words)],
                env=env,
                cwd=self.path,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.processes.add(psutil.Process(self.job.pid))

    def start_job(self, *changes):
        """Start the release's job as its user did."""
        script = self.release.script
        program = (sys.executable, script) if script else COMMAND
        self.start(*self.words, *changes, program=program)

    def supervisor(self):
        """The job's own process, as opposed to its script and that script's fork server."""
        job = psutil.Process(self.job.pid)
        if self.release.script and self.release.script in job.cmdline():
            (job,) = (c for c in job.children() if "torchtitan_rl_ft.cli.api.child" in c.cmdline())
        return job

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
