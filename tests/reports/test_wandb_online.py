"""The real wandb library against a server on loopback, from a process like the rollout role."""

import contextlib
import json
import shlex
import subprocess
import sys
import time

import psutil
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from wandb_server import KEY, WandbServer

from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.types import decode_line
from torchtitan_rl_ft.reports.notices import notice

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]

ROLE = """
import sys, types
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.base.events.log import EventLog
from torchtitan_rl_ft.reports import metric_sinks, sinks

job = resolve(sys.argv[1:])
events = EventLog(job.run_folder.events, run="run", role="rollout", name="rollout")
journal = types.SimpleNamespace(
    uuid="u", rollbacks=lambda: 0, known_history=True, history_ids=list("abcdefgh")
)
running = sinks.sinks_of(job, journal, events)
metric_sinks.CLOSE_TIMEOUT_S = float(input())
running.close()
events.close()
"""
KEYS = (
    *("--metrics.enable_wandb", "--metrics.enable_tensorboard", "--metrics.log_freq=2"),
    *("--rl.reward=mine.py:score?x=PRIVATE", "--data.system_prompt=PRIVATE", "--optimizer.lr=0.25"),
)


class Scene:
    def __init__(self, home, server):
        self.home, self.server, self.run = home, server, home / "PRIVATE" / "run"
        self.env = server.environment(home) | {"WANDB_RUN_ID": "id", "JUDGE_API_KEY": "PRIVATE1"}
        (self.run / "eval").mkdir(parents=True)

    def log_in(self):
        host = self.server.url.removeprefix("http://")
        (self.home / ".netrc").write_text(f"machine {host}\n  login user\n  password {KEY}\n")

    def commits(self, *steps):
        with open(self.run / "metrics.jsonl", "a") as file:
            file.writelines(json.dumps({"step": n, "reward/mean": n / 8}) + "\n" for n in steps)

    def evaluate(self, step, part=0.5):
        record = {"history": f"u:{'abcdefgh'[step]}", "step": step, "reward/mean": step + part}
        record |= {"error": "PRIVATE", "answers": [{"prompt": "PRIVATE"}]}
        (self.run / f"eval/step-{step}.json").write_text(json.dumps(record))

    @contextlib.contextmanager
    def role(self, patience_s=100):
        (script := self.run.parent / "role.py").write_text(ROLE)
        command = [sys.executable, script, f"--job.dump_folder={self.run}", *KEYS]
        role = subprocess.Popen(command, env=self.env, cwd=script.parent, stdin=subprocess.PIPE)
        try:
            yield role
            if role.poll() is None:
                role.communicate(b"%d\n" % patience_s, timeout=patience_s + 25)
                assert role.returncode == 0
        finally:
            role.kill()
            role.communicate()
            for each in psutil.process_iter(["cmdline"]):  # wandb's service, in an outage
                if f" --pid {role.pid} " in " ".join([*(each.info["cmdline"] or ()), ""]):
                    with contextlib.suppress(psutil.NoSuchProcess):
                        if each.environ().get("HOME") == str(self.home):
                            each.kill()

    def console(self):
        return [notice(event) for event in JsonlTail(self.run / "events.jsonl", parse=decode_line)]

    def sent(self, key):
        return [(r["_step"], r[key]) for r in self.server.history.get("id", []) if key in r]

    def in_tensorboard(self):
        read = EventAccumulator(str(self.run / "tb"))
        return [each.step for each in read.Reload().Scalars("reward/mean")]


@pytest.fixture
def scene(tmp_path):
    with WandbServer() as server:
        yield Scene(tmp_path, server)
    assert server.elsewhere == []


def until(condition):
    end_s = time.monotonic() + 100
    while not condition():
        assert time.monotonic() < end_s
        time.sleep(0.05)


def test_a_login_gives_a_link_and_a_kill_in_an_outage_loses_nothing(scene):
    scene.log_in()
    scene.evaluate(0)
    scene.commits(1, 2)
    with scene.role() as role:
        until(lambda: scene.sent("reward/mean"))
        scene.server.state = "down"
        scene.evaluate(3)
        scene.commits(3, 4, 5)
        until(lambda: json.loads((scene.run / "wandb/.written.json").read_text())["step"] == 5)
        role.kill()
        role.wait()
    scene.server.state = "up"
    with scene.role():
        scene.commits(6, 7)
    assert scene.sent("reward/mean") == [(n, n / 8) for n in (1, 2, 3, 4, 6, 7)]
    assert scene.in_tensorboard() == [1, 2, 3, 4, 6, 7]
    with scene.role():  # a job that only has the last evaluation left to do
        scene.evaluate(7)
    assert scene.sent("eval/reward/mean") == [(0, 0.5), (3, 3.5), (8, 7.5)]
    assert scene.console() == [f"W&B: {scene.server.url}/team/torchtitan/runs/id"] * 3
    received = b"".join(path.encode() + body for path, body in scene.server.received)
    assert b"0.25" in received and b"/up/config.yaml" in received
    for private in ("PRIVATE", KEY, str(scene.home), sys.prefix):
        assert private.encode() not in received


def test_a_late_evaluation_and_those_of_the_next_steps_all_arrive(scene):
    scene.log_in()
    scene.evaluate(1)
    with scene.role():
        scene.commits(1)
    scene.evaluate(1, 0.25)  # a stage begins
    scene.evaluate(2)
    scene.evaluate(3)
    with scene.role() as role:
        scene.commits(2, 3, 4)
        until(lambda: len(scene.sent("reward/mean")) == 3)
        role.kill()  # with the evaluation of step 3 in W&B's open step
        role.wait()
    scene.evaluate(4)
    with scene.role():
        pass
    rows = [row for row in scene.server.history["id"] if "eval/reward/mean" in row]
    sent = [(row["eval/step"], row["eval/reward/mean"]) for row in rows]
    assert sent == [(1, 1.5), (1, 1.25), (2, 2.5), (3, 3.5), (4, 4.5)]
    assert scene.sent("reward/mean") == [(n, n / 8) for n in (1, 2, 3, 4)]
    configs = [body for _, body in scene.server.received if b"upsertBucket" in body]
    assert any(b"eval/step" in body for body in configs)  # the axis of their plots


@pytest.mark.parametrize("why", ["no login", "variable", "wandb offline"])
def test_offline_sends_nothing(scene, why):
    if why != "no login":
        scene.log_in()
    if why == "variable":
        scene.env["WANDB_MODE"] = "offline"
    if why == "wandb offline":
        (folder := scene.run.parent / "wandb").mkdir()
        (folder / "settings").write_text("[default]\nmode = offline\n")
    with scene.role():
        scene.commits(1)
    sync = f"wandb sync {scene.run}/wandb/offline-run-*"
    assert scene.console() == [f"W&B is offline; to upload the run: {sync}"]
    assert scene.server.received == [] and list(scene.run.glob("wandb/offline-run-*/*.wandb"))


@pytest.mark.parametrize("state", ["silent", "refusing"])
def test_a_run_that_cannot_start_online_is_kept_offline(scene, state):
    scene.env |= {"WANDB_API_KEY": KEY, "WANDB_INIT_TIMEOUT": "1"}
    scene.server.state = state
    with scene.role():
        scene.commits(1)
    warning, offline = scene.console()
    assert "cannot start an online W&B run" in warning and "W&B is offline" in offline
    (file,) = scene.run.glob("wandb/offline-run-*/*.wandb")
    assert b"reward/mean" in file.read_bytes()


@pytest.mark.parametrize("from_start", [True, False])
def test_an_outage_delays_neither_tensorboard_nor_the_exit(scene, from_start):
    scene.log_in()
    scene.env["WANDB_INIT_TIMEOUT"] = "1000"
    scene.server.state = "silent" if from_start else "up"
    scene.commits(1, 2)
    with scene.role(patience_s=3):
        until(lambda: scene.server.received if from_start else scene.sent("reward/mean"))
        scene.server.state = "silent"
        scene.commits(3)
    assert scene.in_tensorboard() == [1, 2, 3]
    warning = scene.console()[-1]
    assert "W&B has not taken the last metrics within 3 s" in warning
    if not from_start:
        scene.server.state = "up"
        command = [sys.executable, "-m", *shlex.split(warning.partition("upload them: ")[2])]
        subprocess.run(command, env=scene.env, cwd=scene.home, check=True, timeout=100)
        assert scene.sent("reward/mean")[-1] == (3, 3 / 8)
