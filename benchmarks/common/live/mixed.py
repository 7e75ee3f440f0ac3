"""The arm of ettr_live in which kills, hangs and lack of memory take turns.

A shared machine's speed drifts by a tenth within minutes, which is more than the faults cost. So
each fault is compared with the steps at full strength just before and after it. The kinds of fault
differ too much to be samples of one cost, so a trial is a *round*, which has all of `FAULTS`.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any

import msgspec

from benchmarks.common.live import turns
from benchmarks.common.live.driver import SUPERVISOR
from benchmarks.common.live.trace import WINDOW_STEPS
from benchmarks.common.live.turns import KILLED, NO_MEMORY, Turns
from benchmarks.report import Aim

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.config.planning.memory_changes import FOLDER
from torchtitan_rl_ft.trainer.memory.history import History, Savings

Window = dict[str, Any]
"""A fault and its steps, `steps_s`. The first `recovery_steps` of them last until the job is at
full strength. `calm_s` has the steps at full strength before and after those."""

FAULTS = (
    ("trainer-0", KILLED),
    ("engine-0", "blocks"),
    ("trainer-1", NO_MEMORY),
    ("engine-1", KILLED),
    ("trainer-1", "blocks"),
    ("trainer-0", NO_MEMORY),
)
PREEMPTED = "is preempted"
ROUNDS = 4
KEPT_PERCENT, ERROR_POINTS = 95.0, 3.0
CALM_STEPS = 4
"""At least this many steps at full strength lie between two faults."""


def run(folder: Path, faults: int, *, quick: bool) -> dict[str, Any]:
    """One job, which is preempted after the faults. That does not count towards the throughput."""
    windows: list[Window] = []
    preemptions: list[Window] = []
    calm_steps = 1 if quick else CALM_STEPS

    def drive(job: Turns) -> None:
        calm_s = _train(job, calm_steps)

        def measure(fault: Window, before: int, steps: int) -> Window:
            nonlocal calm_s
            recovery_steps, earlier_s = job.watch.step - before, calm_s
            calm_s = _train(job, max(calm_steps, steps - recovery_steps))
            steps_s = job.steps_s(before)
            print(f"{fault['subject']} {fault['act']}: steps of {steps_s} s", flush=True)
            times = {"steps_s": steps_s, "calm_s": earlier_s + calm_s}
            return fault | times | {"recovery_steps": recovery_steps}

        for subject, act in itertools.islice(itertools.cycle(FAULTS), faults):
            before, began_s = job.watch.step, time.monotonic()
            window = measure(_fault(job, subject, act), before, 0 if quick else WINDOW_STEPS)
            others = (loss for name, loss in job.losses(began_s).items() if name != subject)
            windows.append(window | {"bystanders": [f"{x.subject}: {x.cause}" for x in others]})
        before = job.watch.step
        preemptions.append(measure(_preemption(job), before, 0))

    problems = turns.run(folder, drive)
    problems += [
        f"a healthy part was lost, {x}" for window in windows for x in window["bystanders"]
    ]
    return {"windows": windows, "preemptions": preemptions, "problems": problems}


def _train(job: Turns, steps: int) -> list[float]:
    before = job.watch.step
    job.train(steps)
    return job.steps_s(before)


def _fault(job: Turns, subject: str, act: str) -> Window:
    """Strike, and wait until the job is at full strength."""
    time.sleep(max(0.0, _middle_of_work_s(job, subject) - time.monotonic()))
    struck_s = job.strike(subject, act)
    noticed_s = None
    if act != NO_MEMORY:
        noticed_s = round(job.until_lost(subject, struck_s).mono_s - struck_s, 2)
    job.until_whole()
    while _saves_memory(job.job.folder.path):  # else the slower steps would become the reference
        job.train(1)
    return {"subject": subject, "act": act, "noticed_s": noticed_s}


def _saves_memory(run: Path) -> bool:
    """Whether a group has a smaller micro-batch, or more checkpointing, than the job's own."""
    files = (run / FOLDER / "trainers").glob("*.json")
    return any(
        msgspec.json.decode(f.read_bytes(), type=History).savings != Savings() for f in files
    )


def _preemption(job: Turns) -> Window:
    """SIGTERM during a generation, and the same command as soon as the job has exited."""
    time.sleep(max(0.0, _middle_of_work_s(job, "engine-0") - time.monotonic()))
    struck_s = time.monotonic()
    job.job.processes[SUPERVISOR].terminate()
    job.watch.until_exit(ExitCode.REQUEUE)
    exit_s = round(time.monotonic() - struck_s, 2)
    job.start()
    job.train(1)
    return {"subject": "job", "act": PREEMPTED, "exit_s": exit_s}


def _middle_of_work_s(job: Turns, subject: str) -> float:
    """When the next generation or training pass will be half done, judging by the last step."""
    earlier_s, last_s = (job.watch.commits_mono_s[job.watch.step - n] for n in (1, 0))
    if subject.startswith("engine"):
        span_s = earlier_s, job.entered_s["trainer-0", "forward_backward"]
    else:
        span_s = job.entered_s[subject, "forward_backward"], job.entered_s[subject, "reduce"]
    return last_s + fmean(span_s) - earlier_s


def usual_s(window: Window) -> float:
    """The median leaves out a step with a checkpoint, which therefore counts as a loss."""
    return median(window["calm_s"])


def lost_s(window: Window, steps: int = WINDOW_STEPS) -> float:
    """In the window's first `steps` steps, and at most in ten. A job can keep a smaller micro-batch
    for a hundred steps, whose sum would mostly measure the machine's drift."""
    steps_s = window["steps_s"][: min(steps, WINDOW_STEPS)]
    return sum(steps_s) - len(steps_s) * usual_s(window)


def kept_percent(windows: Sequence[Window]) -> float:
    needed_s = WINDOW_STEPS * sum(map(usual_s, windows))
    return 100 * needed_s / (needed_s + sum(map(lost_s, windows)))


def lost_points(windows: Sequence[Window]) -> tuple[dict[str, float], float]:
    """Divide what `kept_percent` lacks among the recoveries from each `act`, and the steps at full
    strength after them."""
    whole_s = sum(WINDOW_STEPS * usual_s(window) + lost_s(window) for window in windows)
    by_act = dict.fromkeys((act for _, act in FAULTS), 0.0)
    for window in windows:
        by_act[window["act"]] += 100 * lost_s(window, window["recovery_steps"]) / whole_s
    return by_act, 100 - kept_percent(windows) - sum(by_act.values())


def late_steps(windows: Sequence[Window]) -> list[float]:
    """The steps of recoveries that `lost_s` leaves out, as multiples of the usual step."""
    return [
        step_s / usual_s(window)
        for window in windows
        for step_s in window["steps_s"][WINDOW_STEPS : window["recovery_steps"]]
    ]


def rounds(figures: dict[str, Any]) -> list[list[Window]]:
    """The complete ones."""
    windows, n = figures["windows"], len(FAULTS)
    return [windows[i : i + n] for i in range(0, len(windows) - n + 1, n)]


def aims(figures: dict[str, Any], *, timed: bool) -> dict[str, Aim]:
    found = {"problems": Aim(len(figures["problems"]), 0)}
    if timed and (trials := [kept_percent(windows) for windows in rounds(figures)]):
        kept = found["throughput_kept_percent"] = Aim.mean(trials, KEPT_PERCENT, at_most=False)
        if len(trials) > 1:
            found["error_points"] = Aim(kept.error, ERROR_POINTS)
    return found
