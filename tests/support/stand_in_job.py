"""A real job supervisor whose roles are shell commands."""

import json
import subprocess
import sys
import textwrap
import time
from pathlib import Path

from torchtitan_rl_ft.base.events.log import Kind, read_events
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder

HARNESS = textwrap.dedent(
    """
    import asyncio, json, os, sys
    from torchtitan_rl_ft.config.sections import Sections
    from torchtitan_rl_ft.base.events.log import EventLog
    from torchtitan_rl_ft.base.host.gpus import Gpu, GpuUse
    from torchtitan_rl_ft.supervisor import devices
    from torchtitan_rl_ft.config.planning.job_plan import JobPlan
    from torchtitan_rl_ft.supervisor.devices import TrainerDevices
    from torchtitan_rl_ft.base.host import process
    from torchtitan_rl_ft.supervisor.job_supervisor import JobSupervisor
    from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher
    from torchtitan_rl_ft.supervisor.role import Job
    from torchtitan_rl_ft.supervisor.role_spec import RoleSpec
    from torchtitan_rl_ft.config.planning.role_types import RoleKind
    from torchtitan_rl_ft.supervisor.minimums import Minimums
    from torchtitan_rl_ft.supervisor.restarts import RestartLimits
    from torchtitan_rl_ft.supervisor.exits import GracefulExit
    from torchtitan_rl_ft.supervisor.standby import Standbys
    from torchtitan_rl_ft.base.run_folder import RunFolder

    job = json.loads(sys.argv[1])
    folder = RunFolder(job["folder"])
    events = EventLog(folder.events, run="t", role="supervisor", name="supervisor")
    process.adopt_orphans()
    process.EXIT_WAIT_S = job.get("exit_wait_s", process.EXIT_WAIT_S)
    marks = dict.fromkeys(job.get("marked", []), folder.ended)
    specs = [RoleSpec(n, RoleKind(d), tuple(a), end_mark=marks.get(n)) for n, d, a in job["roles"]]
    sections, gpus = Sections(), [Gpu(name) for name in job.get("gpus", [])]
    used = lambda gpu: (folder.path / f"busy-{gpu.id}").exists() << 40
    devices.memory_in_use = lambda: [GpuUse(gpu, used(gpu)) for gpu in gpus]
    sections.recovery.standby = job.get("standby", "none")
    sections.recovery.warm_trainers = job.get("warm_trainers", False)

    def ask(reason, timeout_s):
        (folder.path / "asked").write_text(reason)

    async def main():
        limits_s = job.get("graceful")  # [limit_s, hurry_limit_s]
        graceful = limits_s and GracefulExit(ask, limit_s=limits_s[0], hurry_limit_s=limits_s[1])
        state = Job(
            folder=folder, events=events, launcher=LocalLauncher(), env=dict(os.environ),
            limits=RestartLimits(
                job.get("max_restarts", 2), 60.0, job.get("backoff_s", 0.05),
                parked_retry_s=job.get("parked_retry_s", 30.0),
            ),
            cleanup_timeout_s=job.get("cleanup_timeout_s", 6.0),
            graceful=graceful,
            devices=TrainerDevices(JobPlan.of(sections).on_host(gpus)),
            standbys=Standbys(
                folder, events, settle_timeout_s=job.get("settle_timeout_s", 60.0)
            ),
        )
        supervisor = JobSupervisor(
            state,
            Minimums(1, 300.0),
            worker_end_timeout_s=job.get("worker_end_timeout_s", 60.0),
            inspect_interval_s=0.2,
        )
        return await supervisor.run(specs)

    outcome = asyncio.run(main())
    print(json.dumps([outcome.exit_code, outcome.cause, outcome.detail]))
    """
)


def sh(script: str) -> list[str]:
    return ["/bin/sh", "-c", script]


FOREVER = sh("exec sleep 600")


class Job:
    """A job supervisor in its own process."""

    def __init__(self, path: Path, roles, **options):
        self.folder = RunFolder(path)
        job = {"folder": str(path), "roles": roles, **options}
        self.process = subprocess.Popen(
            [sys.executable, "-c", HARNESS, json.dumps(job)], stdout=subprocess.PIPE, text=True
        )

    def outcome(self, timeout_s: float = 20.0):
        out, _ = self.process.communicate(timeout=timeout_s)
        assert self.process.returncode == 0, out
        exit_code, cause, detail = json.loads(out)
        return exit_code, cause, detail

    def events(self, kind: Kind, subject: str | None = None):
        if not self.folder.events.is_file():
            return []
        found = [e for e in read_events(self.folder.events) if e.kind is kind]
        return [e for e in found if subject in (None, e.data.get("subject"))]

    def wait_for(self, kind: Kind, subject: str, n: int = 1, timeout_s: float = 10.0):
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            if len(found := self.events(kind, subject)) >= n:
                return found[n - 1]
            time.sleep(0.02)
        raise AssertionError(f"no {kind} {n} of {subject}")

    def all_processes(self) -> list[ProcessId]:
        spawned = self.events(Kind.SPAWN)
        return [ProcessId(e.data["pid"], e.data["start_time"]) for e in spawned]


def end_all(jobs):
    """At the end of a test: no job, and nothing that it has started."""
    for job in jobs:
        if job.process.poll() is None:
            job.process.kill()
        job.process.wait()
        assert gone_within(job.all_processes(), 5.0)


def gone_within(processes, timeout_s):
    deadline = time.monotonic() + timeout_s
    while any(p.alive() for p in processes):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True
