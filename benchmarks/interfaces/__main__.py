"""What each command and the Python API cost, against a baseline.

    python -m benchmarks.interfaces [--quick] [--verify] [--out FILE] [--folder DIR]

Every row of rows.py runs on a small input, and on one with ten times the rows, steps, layers and so
on (inputs.py). Its baseline is the plainest program that does similar work, or else the imports
that it cannot avoid. The model is the tiny one, and each program starts with an empty cache.

A time is the CPU time of a program and all its descendants. It leaves out what a running job does
for a command. Short programs run three times. The result also has their wall times.

The rows are listed by their larger ratio, the worst first.
Aim: ten times the input costs at most ten times as much.
"""

from __future__ import annotations

import compileall
import json
import secrets
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks import ROOT
from benchmarks.common.live.driver import SUPERVISOR, TimedJob
from benchmarks.interfaces import inputs, meter
from benchmarks.interfaces.rows import ROWS, RUN, Program, Stage
from benchmarks.report import Aim, finish, options

from job_run import COMMAND
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.host.ports import HOST, free_port

Trials = list[dict[str, float]]
Timed = dict[str, Trials]
"""By the program's name."""

TIMES = "times.json"


class Bench:
    """Times programs on one input, each unless its time is stored."""

    def __init__(self, job: TimedJob, counts: dict[str, int], trials: int) -> None:
        self.job, self.folder, self.trials = job, job.folder.path.parent, trials
        self.values: dict[str, Any] = dict(counts)
        self._file = self.folder / TIMES
        self.timed: Timed = json.loads(self._file.read_text())
        job.import_from(ROOT)
        job.env |= {"HF_HUB_OFFLINE": "1", "HOLD_FILE": str(self.folder / "hold")}

    def time_all(self) -> None:
        inputs.write_old_run(self.folder / "old", self.values["batches"])
        self._time_stage(Stage.FIRST)
        if not (self.folder / "run2").exists():
            shutil.copytree(self.job.folder.path, self.folder / "run2")
        self._time_stage(Stage.FINISHED)
        if self._untimed(Stage.LIVE):
            self._resume()
            self._time_stage(Stage.LIVE)

    def _resume(self) -> None:
        job, readies = self.job, len(self.job.events(Kind.READY))
        (self.folder / "hold").touch()
        keys = "--training.steps=100000 --rl.check_reward=false --rl.reward_timeout_s=3600"
        address = f"--rollout.join_address={HOST}:{free_port()}"
        job.spawn(SUPERVISOR, *COMMAND, "run", "job.toml", *keys.split(), address)
        job.wait_event(Kind.READY, readies + 1)
        job.wait_until_ready()
        self.values["ticket"] = job.command("ticket", str(job.folder.path)).stdout.strip()

    def _time_stage(self, stage: Stage) -> None:
        for program in self._untimed(stage):
            if program is RUN:  # an interrupted one would resume
                for name in ("run", "mirror"):
                    shutil.rmtree(self.folder / name, ignore_errors=True)
            trials = [self._time(program) for _ in range(self.trials if program.repeats else 1)]
            self.timed[program.name] = trials
            self._file.write_text(json.dumps(self.timed))
            print(f"{_cpu_s(trials):7.2f} s  {program.name}", file=sys.stderr)

    def _untimed(self, stage: Stage) -> list[Program]:
        programs = (p for row in ROWS if row.stage is stage for p in (row.baseline, row.program))
        return [program for program in dict.fromkeys(programs) if program.name not in self.timed]

    def _time(self, program: Program) -> dict[str, float]:
        job, name = self.job, f"new-{secrets.token_hex(4)}"
        words = [word.format(new=name, **self.values) for word in program.arguments]
        file, python = self.folder / f"{name}.times", sys.executable
        cache = str(self.folder / f"{name}.cache")
        job.spawn(name, python, meter.__file__, str(file), python, *words, XDG_CACHE_HOME=cache)
        if program.until:
            job.wait_for(lambda: program.until in job.out(name), program.name)
            job.processes[name].send_signal(signal.SIGTERM)
        if code := job.end(name, timeout_s=600):
            raise RuntimeError(f"{program.name} exited with {code}\n{job.out(name)}{job.err(name)}")
        del job.processes[name]  # another process may get its pid
        return json.loads(file.read_text())


def _cpu_s(trials: Trials) -> float:
    return fmean(trial["cpu_s"] for trial in trials)


def measure(folder: Path, counts: dict[str, int], trials: int) -> Timed:
    if not (folder / TIMES).exists():
        inputs.write(folder, counts)
        (folder / TIMES).write_text("{}")
    with TimedJob(folder / "run") as job:
        (bench := Bench(job, counts, trials)).time_all()
    return bench.timed


def worst_first(sizes: list[Timed]) -> list[dict[str, Any]]:
    """Each list in a row has one item for each size."""
    rows = []
    for row in ROWS:
        names = {"name": row.program.name, "baseline": row.baseline.name}
        own, base = ([_cpu_s(timed[name]) for timed in sizes] for name in names.values())
        ratios = [top / bottom for top, bottom in zip(own, base, strict=True)]
        rows.append(names | {"grows": row.grows, "cpu_s": own, "ratios": ratios})
    return sorted(rows, key=lambda row: -max(row["ratios"]))


def main() -> int:
    parser = options(__doc__, quick="only the small input, and one trial")
    text = "keep the inputs and runs here; the same command then continues after Ctrl-C"
    parser.add_argument("--folder", type=Path, help=text)
    args = parser.parse_args()
    compileall.compile_dir(ROOT / "torchtitan_rl_ft", quiet=1)  # as pip does
    factors = (1,) if args.quick else (1, 10)
    counts = [{name: n * factor for name, n in inputs.SMALL.items()} for factor in factors]
    with tempfile.TemporaryDirectory(prefix="interfaces_") as temporary:
        folder, repeats = Path(args.folder or temporary).resolve(), 1 if args.quick else 3
        sizes = [measure(folder / str(each["rows"]), each, repeats) for each in counts]
    rows = worst_first(sizes)
    for row in rows:
        times = (f"{r:5.1f} x {s:6.2f} s" for r, s in zip(row["ratios"], row["cpu_s"], strict=True))
        print(f"{row['name']:34}{'  '.join(times)}  against {row['baseline']}")
    trials = {name: [timed[name] for timed in sizes] for name in sizes[0]}
    growth = max(row["cpu_s"][-1] / row["cpu_s"][0] for row in rows)
    figures = {"counts": counts, "rows": rows, "trials": trials}
    aims = {"largest_growth": Aim(growth, 10)}
    return finish("interfaces", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
