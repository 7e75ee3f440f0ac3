"""A user's working folder, with today's package or a release. Imports nothing of the package."""

import contextlib
import json
import os
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import psutil

from ..harness import COMMAND, read_lines

JOB = {
    "job.dump_folder": "run",
    "model.name": "qwen3",
    "model.flavor": "tiny",
    "data.path": "rows.jsonl",
    "training.seq_len": 32,
    "training.local_batch_size": 16,
    "rl.mode": "sync",
    "rl.groups_per_step": 4,
    "rl.samples_per_prompt": 4,
    "rl.eval_prompts": 0,
    "rollout.engines": 1,
    "rollout.max_prompt_tokens": 16,
    "rollout.max_response_tokens": 2,
    "fault_tolerance.enable": True,
    "fault_tolerance.replica_groups": 1,
    "recovery.auto_continue_train": True,
}
ROWS = 40
TIMEOUT_S = 400


class User:
    """`package` is the folder of a release. Ends its processes on exit."""

    def __init__(self, path, package=None):
        self.path, self.job, self.processes = path, None, set()
        self.printed = ""
        """All that the commands and the scorer have written to stderr."""
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("TORCHTITAN_RL_FT_")}
        imports = (package, self.env.get("PYTHONPATH"))
        self.env |= {
            "PYTHONPATH": os.pathsep.join(str(folder) for folder in imports if folder),
            "XDG_STATE_HOME": str(path / ".state"),
            "HF_HUB_OFFLINE": "1",
            "CUDA_VISIBLE_DEVICES": "",
            "no_proxy": "127.0.0.1",
        }
        if package:  # or one release would read what another has cached
            self.env["XDG_CACHE_HOME"] = str(package / "cache")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.job is not None:
            try:
                self.torchtitan("stop", "run")
            finally:
                for process in self.processes:
                    with contextlib.suppress(psutil.NoSuchProcess):
                        process.kill()
                self.job.wait()

    def write(self, name, text):
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text(textwrap.dedent(text).lstrip("\n"))

    def write_job(self, keys=None, columns=lambda number: {}):
        """Write job.toml, in which None removes a key of `JOB`, and rows whose answer is "1"."""
        values = {key: value for key, value in (JOB | (keys or {})).items() if value is not None}
        self.write("job.toml", "".join(f"{k} = {json.dumps(v)}\n" for k, v in values.items()))
        rows = ({"prompt": f"{n}>", "answer": "1", **columns(n)} for n in range(ROWS))
        self.write("rows.jsonl", "".join(json.dumps(row) + "\n" for row in rows))

    def lines(self, name):
        return read_lines(self.path / name)

    def exists(self, pattern):
        return any(self.path.glob(pattern))

    def call(self, *argv):
        done = subprocess.run(
            argv, env=self.env, cwd=self.path, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        self.printed += done.stderr
        return done

    def torchtitan(self, *words):
        return self.call(*COMMAND, *words)

    def preview(self, *words):
        """What `preview --json` prints, with its "exit code"."""
        done = self.torchtitan("preview", "job.toml", "--json", *words)
        return (json.loads(done.stdout) if done.returncode == 0 else {}) | {
            "exit code": done.returncode
        }

    def score(self, *steps, patience_s=120):
        """Score as a job does, without its engines and trainers. A step is a list of prompt groups,
        and a group is a list of responses. Returns the "rewards" of the finished steps in that
        shape, with None for an unjudged response, and how the scoring "ended"."""
        self.write("steps.json", json.dumps(steps))
        driver = Path(__file__).with_name("scorer.py")
        done = self.call(sys.executable, "-P", driver, "steps.json", str(patience_s))
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout.splitlines()[-1])

    def start(self, *words):
        """Start a real job."""
        with open(self.path / "job.log", "ab") as log:
            self.job = subprocess.Popen(
                [*COMMAND, "run", "job.toml", *words],
                env=self.env,
                cwd=self.path,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.processes.add(psutil.Process(self.job.pid))

    def wait(self, condition=lambda: False, at_most_s=None):
        """Wait for `condition` or the end of the job. Returns the exit code, or None."""
        deadline = time.monotonic() + (at_most_s or TIMEOUT_S)
        while self.job.poll() is None and not condition():
            if time.monotonic() > deadline:
                assert at_most_s, self.log()
                break
            with contextlib.suppress(psutil.NoSuchProcess):
                self.processes.update(psutil.Process(self.job.pid).children(recursive=True))
            time.sleep(0.2)
        return self.job.poll()

    def wait_for(self, pattern):
        """Wait until the running job has made such a file."""
        assert self.wait(lambda: self.exists(pattern)) is None, self.log()

    def run(self, *words):
        self.start(*words)
        return self.wait()

    def metric(self, name):
        """Its value in each step."""
        steps = {row["step"]: row.get(name) for row in self.lines("run/metrics.jsonl")}
        return [steps[step] for step in sorted(steps)]

    def log(self):
        return (self.path / "job.log").read_text()[-4000:] if self.job else ""
