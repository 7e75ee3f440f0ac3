"""The serving session and the commands of a job on real Ray."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import httpx
import psutil
from host_faults import EndlessJob, eventually_empty, left_on
from job_run import COMMAND, CONFIG, SUPERVISOR
from namespace_host import HOME
from ray_hosts import DASHBOARD_URL, RayHosts

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.config.loading.toml_file import SHIPPED
from torchtitan_rl_ft.supervisor.ray_job import RAYS_FOLDER

RAY_JOB = (sys.executable, "-m", "ray.scripts.scripts", "job")
AT_DASHBOARD = ("--address", DASHBOARD_URL)

REWARD = """
import time
from scale import SCORE

def score(data_source, solution_str, ground_truth, extra_info):
    time.sleep(0.02)
    return SCORE + sum(a == b for a, b in zip(solution_str, ground_truth)) / 2
"""


class SubmittedJob(EndlessJob):
    """Started by `ray job submit` from a folder that no other host can see."""

    engines = ("engine-0",)
    project = "/tmp/project"

    def submit(self, name: str, *, groups: int, score: float) -> None:
        """Returns once the job has committed steps with all of its replica groups."""
        self.state = self.hosts.head.path(f"{HOME}/.local/state")
        project = self.hosts.head.path(self.project)
        project.mkdir(exist_ok=True)
        rows = [{"prompt": f"{n}>", "answer": "".join(sorted(str(n)))} for n in range(10, 100)]
        (project / "data.jsonl").write_text("\n".join(map(json.dumps, rows)))
        (project / "reward.py").write_text(REWARD)
        (project / "scale.py").write_text(f"SCORE = {score}")
        (project / "job.toml").write_text((SHIPPED / CONFIG).read_text())
        self.spawn(
            SUPERVISOR,
            *(*RAY_JOB, "submit", *AT_DASHBOARD, "--submission-id", name),
            *("--working-dir", self.project, "--", *COMMAND, "run", "job.toml", "--keep-serving"),
            *("--job.dump_folder", str(self.folder.path), "--cluster.launcher", "ray"),
            *("--data.path", "data.jsonl", "--rl.reward", "reward.py:score"),
            *("--training.steps", "100000", "--rl.eval_interval", "0", "--rollout.engines", "1"),
            *("--fault_tolerance.replica_groups", str(groups), "--recovery.allow_changes"),
        )
        self.wait_event(Kind.RUN, 1 + sum(e.phase != "end" for e in self.events(Kind.RUN)))
        self.wait_steps(groups=groups)
        self.wait_for(lambda: score <= self.reward() <= score + 1, "the submitted reward")

    def reward(self) -> float:
        return self.metrics()[-1]["reward/mean"]

    def kill_on_head(self, *names: str) -> None:
        for name in names:
            self.hosts.head.signal(self.folder.role(name).pid)

    def wait_for_driver(self) -> None:
        self.end(SUPERVISOR)
        del self.processes[SUPERVISOR]

    def status(self) -> dict:
        return json.loads(self.command("status", self.folder.path, "--json").stdout)

    def engine_processes(self) -> set[int]:
        return {p.outer_pid for host in self.hosts.workers for p in host.processes("sglang")}


def test_resubmitted_jobs_reuse_the_engines(tmp_path):
    with RayHosts(tmp_path, workers=2, dashboard=True) as hosts, SubmittedJob(hosts) as job:
        job.submit("first", groups=1, score=10)
        engine, serving = job.engine_processes(), job.folder.role("serving").pid
        assert engine and RAYS_FOLDER not in job.folder.resolved_config.read_text()

        # Ray signals every process of the job, so serving ends too.
        hosts.head.run(*RAY_JOB, "stop", *AT_DASHBOARD, "first")
        job.wait_for_driver()
        assert job.status()["state"] == "serving has died"
        job.submit("second", groups=2, score=20)
        assert job.engine_processes() == engine and job.folder.role("serving").pid != serving

        serving = job.folder.role("serving").pid
        job.kill_on_head(SUPERVISOR)
        job.wait_for_driver()
        assert job.status()["state"] == "kept"
        job.submit("third", groups=1, score=30)
        assert job.engine_processes() == engine and job.folder.role("serving").pid == serving
        assert [e.phase for e in job.events(Kind.RUN) if e.phase != "end"][1:] == ["reattach"] * 2
        assert job.audit().problems == []

        job.kill_on_head(SUPERVISOR, "serving")
        job.wait_for_driver()
        stopped = job.command("stop", job.folder.path)
        assert stopped.returncode == 0 and "ended 1 engines" in stopped.stdout, stopped
        assert not job.engine_processes() and job.session is None
        eventually_empty(lambda: left_on(*hosts.workers), within_s=15)


class WatchedJob(EndlessJob):
    engines = ("engine-0",)

    def say(self, *words: str | Path) -> str:
        """The output of a command on the head, which must succeed."""
        done = self.command(words[0], self.folder.path, *words[1:])
        assert done.returncode == 0, done
        return done.stdout

    def inspect(self, route: str) -> dict:
        token = next(self.hosts.folder.glob("state/*/sessions/*/token")).read_text()
        with self.hosts.head.network():
            url, headers = self.folder.role_url("inspector"), {"Authorization": f"Bearer {token}"}
            answer = httpx.get(url + route, headers=headers, timeout=60, trust_env=False)
        return answer.raise_for_status().json()


def test_commands_reach_and_name_the_nodes(tmp_path):
    shared_home = {"XDG_STATE_HOME": str(tmp_path / "state")}
    skew = {"node1": 3600, "node2": -3600, "node3": 600}
    with (
        RayHosts(tmp_path, gpus=1, env=shared_home, wall_skew_s=skew) as hosts,
        WatchedJob(hosts) as job,
    ):
        job.start("--recovery.run_workload_inspector_server").wait_until_whole()
        node, other = job.host_of("trainer-1"), job.host_of("trainer-0")

        def from_other(*words: str):
            return other.run(*COMMAND, words[0], job.folder.path, *words[1:], check=False)

        assert f"node       {node.name}  up  trainer-1" in job.say("status")
        assert f"node       {node.name}  up  trainer-1" in from_other("status").stdout
        refused = from_other("stop")
        assert refused.returncode == ExitCode.CONFIG and "runs on host head" in refused.stderr

        ranks = {rank["rank"]: rank for rank in job.inspect("/v1/phases")["ranks"]}
        assert ranks["trainer-1.0"]["node"] == node.name
        assert 0 <= ranks["trainer-1.0"]["in_phase_s"] < 60
        assert "trainer/loop.py" in job.inspect("/v1/stacks?rank=trainer-1.0")["stacks"]

        # Faults in an engine's process on its node.
        server = psutil.Process(job.main_process("engine-0").outer_pid)
        faults = ("stop engine-0 for 1 s", "slow engine-0 50 % for 1 s after 3 s")
        chaos = job.spawn("chaos", *COMMAND, "chaos", str(job.folder.path), *faults)
        job.wait_for(lambda: server.status() == psutil.STATUS_STOPPED, "the engine to stop")
        assert chaos.wait(60) == 0 and job.out("chaos").count("lifted") == 2, job.err("chaos")
        assert server.status() != psutil.STATUS_STOPPED

        # A lost node, whose group has nowhere to go.
        hosts.kill(node)
        job.wait_event(Kind.PARK, subject="trainer-1", waits_for_node=True)
        status = job.say("status")
        assert f"node       {node.name}  lost" in status and "waits for a node" in status
        assert "engines without room, which wait for a node: 1" in job.say(
            "scale", "--engines", "2"
        )
        report = json.loads(job.say("report", "--json"))
        (loss,) = (text for text in report["faults"] if "was lost" in text)
        assert loss.startswith(f"node {node.name} was lost") and "trainer-1" in loss
        (outage,) = (o for o in report["outages"] if o["name"] == "trainer-1")
        assert outage["nodes"] == [node.name] and outage["phase_s"]["detect"] >= 9.0
        assert report["notes"] == [] and f"trainer-1 was lost with node {node.name}" in job.out()

        killed = job.say("chaos", "kill trainer-0 at phase forward_backward of trainer-0")
        assert f"trainer-0 on {other.name}" in killed
        job.wait_event(Kind.EXIT, subject="trainer-0", signal=9)

        # The head is lost, and its session is on a home folder that the others see.
        hosts.kill(hosts.head)
        assert "its head is gone" in from_other("stop").stdout
        assert "the supervisor was killed" in from_other("report").stdout
