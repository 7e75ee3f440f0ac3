"""Runs an example job with kills from outside, and records what it did."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.common.learning.record import Evaluation, Kill, Run, Step
from benchmarks.common.live.driver import PRETRAINED, SUPERVISOR, Job, TimedJob, injecting
from benchmarks.common.live.trace import TraceFault
from benchmarks.soak.verdicts import judged
from benchmarks.soak.watch import Failed, Watch

from examples.peak_memory import PeakMemory
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.config.resolve import Resolved, resolve

STALL_S = 240.0
"""The longest wait for a run's next step, or for its end."""

MEMORY_INTERVAL_S = 7.0
"""Reading the page tables takes CPU time from the run: about 4 % of two cores if done every 2 s."""

DEATH_S = 5.0
"""A victim that is alive this long after its kill was not struck."""


def resolved(arguments: Sequence[str], config: str = PRETRAINED) -> Resolved:
    """The job's configuration with these arguments. Raises ConfigError."""
    return resolve(["--job.config_file", config, *arguments])


def run(
    folder: Path,
    arguments: Sequence[str],
    trace: Sequence[TraceFault] = (),
    target: float = math.inf,
    outputs: Sequence[str] = ("--export.final", "false"),
    config: str = PRETRAINED,
) -> Run:
    """Train to the last step, or until an evaluation reaches the accuracy `target`. A job whose
    supervisor is killed is resumed at once. `outputs` are arguments that choose its files."""
    folder.mkdir(parents=True)
    steps = resolved(arguments, config).get("training.steps")
    with (
        TimedJob(folder / "run", config) as job,
        PeakMemory(MEMORY_INTERVAL_S) as memory,
        injecting(job, trace),
    ):
        driver = _Driver(job, [*arguments, "--recovery.disable_last_saving", *outputs], target)
        verdicts = judged(job, lambda: driver.drive(steps))["problems"]
        problems = [problem for found in verdicts.values() for problem in found]
        if problems:
            print(job.story(), flush=True)
        evaluations = sorted(driver.evaluations.values(), key=lambda e: e.step)
        peak_gb = round(memory.bytes / 1e9, 2)
        return Run(list(arguments), driver.steps(), evaluations, driver.kills, peak_gb, problems)


class _Driver:
    def __init__(self, job: Job, arguments: Sequence[str], target: float) -> None:
        self._job, self._arguments, self._target = job, arguments, target
        self._watch = Watch(job, STALL_S)
        self._watch.listeners.append(self._see)
        self._started_mono_s = time.monotonic()
        self._victims: dict[ProcessId, Kill] = {}  # not yet seen dead
        self._tokens: dict[int, int] = {}  # by step
        self._resumes = 0
        self.evaluations: dict[int, Evaluation] = {}  # the first of each step
        self.kills: list[Kill] = []

    def drive(self, steps: int) -> None:
        """Raises Failed."""
        self._job.start(*self._arguments)
        for step in range(1, steps + 1):
            while self._watch.step < step and not self._reached():
                self._wait_for_step(step)
        if self._watch.step < steps:
            self._job.interrupt()
            self._watch.until(self._ended, "the end after Ctrl-C")
        else:
            self._watch.until_complete(steps)

    def steps(self) -> list[Step]:
        rows, found = {row["step"]: row for row in self._job.metrics()}, []
        for step, mono_s in sorted(self._watch.commits_mono_s.items()):
            if row := rows.get(step):
                answers = round(row["response_tokens/mean"] * row["samples"])
                counts = row["samples"], self._tokens[step] - answers, answers
                skipped = round(row.get("skipped_samples", 0))
                calls = row.get("episodes/calls", 0) / row["samples"]
                means = map(row.get, ("reward/mean", "policy_age/mean", "ratio/clipped"))
                rest = row["participants"], calls, *means, row.get("trust_region/masked")
                found.append(Step(step, self._since(mono_s), *counts, skipped, *rest))
        return found

    def _wait_for_step(self, step: int) -> None:
        """Also returns when the target is reached, and after a resume."""
        try:
            self._watch.until(lambda: self._progress(step), f"step {step}")
        except Failed:
            self._confirm_kills()
            if sum(kill.subject == SUPERVISOR for kill in self.kills) == self._resumes:
                raise
            self._resumes += 1
            self._job.start(*self._arguments)

    def _progress(self, step: int) -> bool:
        self._confirm_kills()
        return self._watch.step >= step or self._reached()

    def _reached(self) -> bool:
        return any(e.accuracy >= self._target for e in self.evaluations.values())

    def _ended(self) -> bool:
        return self._job.processes[SUPERVISOR].poll() is not None

    def _see(self, line: dict[str, Any]) -> None:
        kind, data, at_s = line["kind"], line.get("data", {}), self._since(line["mono_s"])
        if kind == Kind.SEAL:
            self._tokens[line["step"]] = data["tokens"]
        elif kind == Kind.EVAL and data.get("accuracy") is not None:
            accuracy = round(data["accuracy"], 6)
            evaluation = Evaluation(line["step"], at_s, accuracy, data.get("reward"))
            self.evaluations.setdefault(evaluation.step, evaluation)
        elif kind == Kind.CHAOS and line.get("phase") == "inject":
            self._victims[ProcessId(data["pid"], data["start_time"])] = Kill(data["subject"], at_s)

    def _confirm_kills(self) -> None:
        for victim, kill in list(self._victims.items()):
            if not victim.alive():
                self.kills.append(self._victims.pop(victim))
            elif self._since(time.monotonic()) > kill.at_s + DEATH_S:
                del self._victims[victim]

    def _since(self, mono_s: float) -> float:
        return round(mono_s - self._started_mono_s, 2)
