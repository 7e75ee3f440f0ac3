"""Runs a load's job through its faults, and then the starts with which they are compared."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import fmean

from benchmarks.common.live.driver import TimedJob
from benchmarks.fault_cost.figures import step_times
from benchmarks.gpu_faults import recovery
from benchmarks.gpu_faults.figures import FAULTS, RESTART, SGLANG, Part
from benchmarks.gpu_step import loads
from benchmarks.gpu_step.our_side import STALL_S, STOP_S, write_job
from benchmarks.soak.watch import Failed, Watch

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import Event, Kind
from torchtitan_rl_ft.base.host import ports, process
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.platform import sglang_cpu, sglang_server
from torchtitan_rl_ft.reports.warmth import still_cold
from torchtitan_rl_ft.serving.engines.environment import prepare_host

MOST_STEPS, BATCHES_OF_DATA = 2000, 40
JOB_KEYS = (f"--training.steps={MOST_STEPS}", f"--checkpoint.interval={MOST_STEPS}")
"""The job is killed before it ends or saves."""

WORK: dict[str, tuple[Callable[[Event], bool], Callable[[Event], bool]]] = {
    "trainer": (
        lambda e: (e.kind, e.phase) == (Kind.PHASE, "forward_backward"),
        lambda e: (e.kind, e.phase) == (Kind.PHASE, "reduce"),
    ),
    "engine": (lambda e: e.kind == Kind.INSTALL, lambda e: e.kind == Kind.SEAL),
}
"""The events between which a role works in a step."""


def measure(
    task: loads.Task, cases: Sequence[str], warm_up: int, keys: Sequence[str]
) -> Iterator[tuple[str, Part]]:
    """Yield each case's result as soon as it is known. `keys` are the job's, as KEY=VALUE."""
    folder, faults = Path(task.folder), [case for case in cases if case in FAULTS]
    flags = (*JOB_KEYS, *(f"--{key}" for key in keys))
    if faults or RESTART in cases:
        file, case = str(write_job(task, folder, BATCHES_OF_DATA)), (*faults, RESTART)[0]
        job = TimedJob(folder / "faults/run", file)
        try:
            with job:
                run = _Run(job, flags)
                run.calm_steps(warm_up, task.steps)
                for case in faults:
                    yield case, run.suffer(case)
                run.kill()
            if (case := RESTART) in cases:
                with TimedJob(folder / "restart/run", file) as job:
                    again = _Run(job, flags)
                    again.kill()
                # Half a step is lost, and the new job's first step takes the place of a calm one.
                added_s = run.end_s + again.start_s - run.step_s / 2
                times = {"added_s": added_s, "step_s": run.step_s, "start_s": again.start_s}
                yield case, times | {"first_start_s": run.start_s, "problems": []}
        except Failed as e:
            print(job.story(), flush=True)
            yield case, {"problems": [str(e)]}
    if SGLANG in cases:
        yield SGLANG, _plain_start(task)


class _Run:
    """One job. The constructor returns after its first step. All methods raise Failed."""

    def __init__(self, job: TimedJob, flags: Sequence[str]) -> None:
        self._job, self._watch, started_s = job, Watch(job, STALL_S), time.monotonic()
        job.folder.path.parent.mkdir()
        job.env |= recovery.LOG_ENV
        job.start(*flags)
        self._watch.until_step(1)
        self.start_s = self._watch.commits_mono_s[1] - started_s
        print(f"step 1 after {self.start_s:.0f} s", flush=True)
        self.step_s = self.end_s = 0.0
        self._work_s: dict[str, float] = {}
        self._plan = JobPlan.of(Resolved.read(job.folder.path).sections)

    def calm_steps(self, warm_up: int, count: int) -> None:
        self._watch.until_step(warm_up)
        first = self._until_ready() + 1
        self._watch.until_step(first + count - 1)
        events = self._job.events()
        times = step_times(events)
        self.step_s = fmean(times[step] for step in range(first, first + count))
        for role, (begins, ends) in WORK.items():
            end_s = max(e.mono_s for e in events if ends(e))
            self._work_s[role] = end_s - max(
                e.mono_s for e in events if begins(e) and e.mono_s < end_s
            )
        print(f"a calm step takes {self.step_s:.2f} s", flush=True)

    def _until_ready(self) -> int:
        """Wait until the job is ready for a fault. Returns the last step that this has affected."""
        began_s = time.monotonic()
        if self._is_ready():
            return self._watch.step
        self._watch.until(self._is_ready, "the replacements")
        print(f"the replacements are warm after {time.monotonic() - began_s:.0f} s", flush=True)
        self._watch.until_step(step := self._watch.step + 1)
        return step

    def _is_ready(self) -> bool:
        return not still_cold(self._plan, ev.decode_all(self._job.events()))

    def suffer(self, fault: str) -> Part:
        job, watch = self._job, self._watch
        action, role = fault.split("-")
        name, (begins, _), since_s = f"{role}-0", WORK[role], time.monotonic()

        def begun() -> list[float]:
            return [e.mono_s for e in job.events() if e.mono_s > since_s and begins(e)]

        watch.until(lambda: bool(begun()), f"work of {name}")
        time.sleep(max(0.0, begun()[-1] + self._work_s[role] / 2 - time.monotonic()))
        victim, fault_s, fault_mono_s = job.process_of(name), time.time(), time.monotonic()
        for each in process.freeze([victim]):
            if action == "kill":
                process.kill(each)

        def since_fault(*kinds: Kind) -> list[Event]:
            return [e for e in job.events() if e.kind in kinds and e.mono_s > fault_mono_s]

        def is_back() -> bool:
            if role == "trainer":
                own = (e for e in since_fault(Kind.PHASE) if (e.name, e.phase) == (name, "report"))
                reported_s = max((e.mono_s for e in own), default=0.0)
                spawns = (e for e in since_fault(Kind.SPAWN) if e.data["subject"] == name)
                commits = since_fault(Kind.COMMIT)
                return bool(commits) and any(e.mono_s < reported_s for e in spawns)
            return any(e.data["subject"] == name for e in since_fault(Kind.INSTALL))

        watch.until(is_back, f"the replacement of {name}")
        watch.look()
        first = 1 + max(s for s, at_s in watch.commits_mono_s.items() if at_s < fault_mono_s)
        hit = max(first, watch.step + (role == "engine"))
        watch.until_step(hit + 1)
        last = self._until_ready()
        events = job.events()
        times = step_times(events)
        excess_s = {step: times[step] - self.step_s for step in range(first, last + 1)}
        parts = recovery.parts_s(events, job.folder, name, fault_s)
        hit_s = sum(s for step, s in excess_s.items() if step <= hit)
        parts["repeated work"] = hit_s - sum(parts.values())
        parts["getting ready"] = sum(excess_s.values()) - hit_s
        ended = [e.data["subject"] for e in since_fault(Kind.EXIT)]
        peers = self._plan.count(role) - (self._plan.min_trainers if role == "trainer" else 1)
        return {
            "added_s": round(sum(excess_s.values()), 3),
            "parts_s": {part: round(s, 3) for part, s in parts.items()},
            "step_s": round(self.step_s, 3),
            "steps": len(excess_s),
            "has_peer": peers > 0,
            "warm": getattr(self._plan.sections.recovery, f"warm_{role}s"),
            "problems": [] if ended == [name] else [f"these have ended: {', '.join(ended)}"],
        }

    def kill(self) -> None:
        """End all of its processes, and note how long they take to be gone."""
        self._job.alive()
        began_s = time.monotonic()
        self._job.kill()
        self._job.kill_the_rest()
        self.end_s = time.monotonic() - began_s


def _plain_start(task: loads.Task) -> Part:
    folder = Path(task.folder, "sglang")
    folder.mkdir(parents=True)
    module, arguments = (sglang_server, ()) if task.on_gpu else (sglang_cpu, sglang_cpu.ARGUMENTS)
    env = prepare_host(ports.HOST, folder / "tmp", "", takes_turns=False).variables
    env |= {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1"}
    env |= {} if task.on_gpu else sglang_cpu.ENVIRONMENT
    command = [sys.executable, "-u", "-m", module.__name__, f"--model-path={task.model}"]
    command += [f"--host={ports.HOST}", f"--port={ports.free_port()}", *arguments]
    with TimedJob(folder / "run", "") as job:  # it ends all that the server starts
        started_s = time.monotonic()
        server = job.spawn(SGLANG, *command, **env)
        while "ready to roll" not in job.err(SGLANG) + job.out(SGLANG):
            if server.poll() is not None or time.monotonic() - started_s > STALL_S:
                print(job.err(SGLANG)[-6000:], flush=True)
                return {"problems": [f"SGLang did not start (exit code {server.poll()})"]}
            time.sleep(0.1)
        start_s = time.monotonic() - started_s
    job.wait_for_none_alive(STOP_S)
    return {"start_s": round(start_s, 3), "problems": []}
