"""Runs the jobs, and kills one process after the other."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.common.live import driver
from benchmarks.common.live.arms import PRETRAINED, Arm
from benchmarks.common.live.trace import TraceFault
from benchmarks.common.served import tree_cpu_s
from benchmarks.fault_cost.figures import Kill, Ran, step_times
from benchmarks.soak.watch import HANG_S, Failed, Watch

from phase_strike import POINTS
from sample_digests import DUMPS, sample_digests
from torchtitan_rl_ft.events.log import Kind, read_events

Line = dict[str, Any]

PHASES = tuple(phase for phase in POINTS if phase != "checkpoint")
ARM = Arm("role_isolated", "trainers", "pretrained", 1000, seed=0, checkpoint_every_steps=1000)
WARM_UP_STEPS, RESTART_STEP = 2, 4
NO_BACK_OFF = ("--recovery.role_restart_window_s", "10")  # every kill is a first one
POLL_S = 0.002
"""The shortest phases last a few milliseconds."""


def run(folder: Path, targets: Sequence[str] = (), steps: int = WARM_UP_STEPS + 1) -> Ran:
    """Train `steps` steps, and then kill `targets`: roles, or phases of a trainer."""
    folder.mkdir(parents=True)
    with driver.TimedJob(folder / "run", PRETRAINED) as job:
        killer = _Killer(job)
        job.start(*ARM.keys, *DUMPS, *NO_BACK_OFF, "--recovery.disable_last_saving")
        try:
            killer.train_to(steps)
            kills = [killer.kill(target) for target in targets]
        except Failed as e:
            raise SystemExit(f"{e}\n{job.story()}") from None
        last, events = killer.watch.step, list(read_events(job.folder.events))
        job.interrupt()
        job.end()
        return Ran(events, [sample_digests(job.folder.path, s + 1) for s in range(last)], kills)


def restarted_step_s(folder: Path, step_s: float) -> float:
    """The duration of a step in whose middle the job is restarted."""
    folder.mkdir(parents=True)
    arm = replace(ARM, strategy="full_restart", steps=RESTART_STEP, checkpoint_every_steps=2)
    ran = driver.run(arm, [TraceFault(RESTART_STEP - 1, step_s / 2, "trainer-0")], folder)
    if not ran.restarts:
        raise SystemExit("the job ended before its restart")
    return step_times(list(read_events(ran.folder / "events.jsonl")))[RESTART_STEP]


class _Killer:
    def __init__(self, job: driver.Job) -> None:
        self.watch, self._lines = Watch(job), list[Line]()
        self.watch.listeners.append(self._lines.append)

    def train_to(self, step: int) -> None:
        while self.watch.step < step:
            self.watch.until_step(self.watch.step + 1)

    def kill(self, target: str) -> Kill:
        """Returns after the recovery, one more step, and an undisturbed one."""
        if is_trainer := target in PHASES:
            entry = self._next_entry(target)
            name, pid = entry["name"], entry["pid"]
        else:
            self._next_entry("waiting_for_batch")
            name, pid = target, self._pid(target)
        os.kill(pid, signal.SIGKILL)
        at_s = time.monotonic()

        def after(wanted: Callable[[Line], bool]) -> Line:
            def find() -> list[Line]:
                new = (x for x in self._lines if x["mono_s"] > at_s and x["pid"] != pid)
                return list(filter(wanted, new))

            self.watch.until(lambda: bool(find()), f"the recovery of {name}")
            return find()[0]

        if is_trainer:
            cpu_s = tree_cpu_s(after(lambda x: (x["kind"], x["name"]) == (Kind.HEAL, name))["pid"])
        elif name == "rollout":
            cpu_s = tree_cpu_s(after(lambda x: (x["kind"], x["name"]) == (Kind.READY, name))["pid"])
        else:
            after(lambda x: x["kind"] == Kind.INSTALL and x["data"]["subject"] == name)
            cpu_s = tree_cpu_s(self._pid(name))
        self.train_to(self.watch.step + 3)
        first = min(step for step, mono_s in self.watch.commits_mono_s.items() if mono_s > at_s)
        phase = self._phases(pid)[-1]["phase"] if is_trainer else "generation"
        print(f"killed {name} in {phase} of step {first}", flush=True)
        return Kill(name, phase, range(first, self.watch.step), cpu_s)

    def _next_entry(self, phase: str) -> Line:
        """Wait until a trainer has spent half of its usual time in the phase."""
        trainers = {x["pid"] for x in self._lines if x.get("phase") == phase}
        half_s = 0.5 * min(
            b["mono_s"] - a["mono_s"]
            for lines in map(self._phases, trainers)
            for a, b in zip(lines, lines[1:], strict=False)
            if a["phase"] == phase and a["step"] == WARM_UP_STEPS + 1
        )
        seen, end_s = len(self._lines), time.monotonic() + HANG_S
        while time.monotonic() < end_s:
            self.watch.look()
            for line in self._lines[seen:]:
                if (line["kind"], line.get("phase")) == (Kind.PHASE, phase):
                    time.sleep(max(0.0, line["mono_s"] + half_s - time.monotonic()))
                    return line
            seen = len(self._lines)
            time.sleep(max(POLL_S, half_s / 10))
        raise Failed("hung", f"no trainer entered {phase}")

    def _phases(self, pid: int) -> list[Line]:
        return [x for x in self._lines if x["kind"] == Kind.PHASE and x["pid"] == pid]

    def _pid(self, role: str) -> int:
        return [pid for pid, name in self.watch.roles.items() if name == role][-1]
