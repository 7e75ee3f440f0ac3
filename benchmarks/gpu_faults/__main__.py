"""The time that each fault adds to a job on one GPU, against a restart.

    python -m benchmarks.gpu_faults [--loads 0.6B ...] [--cases kill-trainer ...] [--out FILE]

The loads are those of benchmarks.gpu_step, with default keys. One job for each load runs some calm
steps, and then suffers the faults one after the other.

kill-trainer, hang-trainer: SIGKILL or SIGSTOP, halfway through the passes of a step.
kill-engine, hang-engine: the same for all processes of an engine, halfway through generation.
restart: the whole job is killed halfway through a step, and a new one runs to its first step. A
    real restart would also load a checkpoint, and repeat the steps since then.
sglang: SGLang starts alone with its defaults, but imports only the served model.

A fault is charged the time by which steps exceed a calm one, until the job is ready for the next
fault. The step that it hits is split by the events and the replacement's log:

detection: until the job reports the exit.
imports: until the replacement has its libraries, which includes ending the old process.
CUDA: its context and process groups.
loading: building the model, and loading weights or the state.
compiling: a trainer's warm-up; an engine's cache, graphs and first request.
repeated work: the rest of that step. It is negative if others worked during the recovery.
getting ready: the later steps, during which the next replacement warms up.

Aims: a killed trainer costs 10 s, a killed engine 15 s, and a hang 15 s more. Where another group
or engine does the work (--gpus), a kill costs less than a step. The second start reaches step 1
within 1.25 times SGLang's own start.

Each case is added to --out when it ends, and the others in that file stay.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path

from benchmarks import report
from benchmarks.gpu_faults import cases, figures
from benchmarks.gpu_step import loads

from torchtitan_rl_ft.base.host import gpus

QUICK_CASES = ("kill-trainer", "kill-engine", figures.RESTART)


def main() -> int:
    parser = _parser()
    args = parser.parse_args()
    used = gpus.visible_gpus()[: args.gpus]
    names = args.loads or (["tiny"] if args.quick else figures.MEASURED)
    chosen = args.cases or (QUICK_CASES if args.quick else figures.CASES)
    if args.gpus < 1:
        parser.error("--gpus must be at least 1")
    if not used and set(names) != {"tiny"}:
        parser.error("no GPU is visible: only --quick runs without one")
    parts = loads.stored_parts(parser, args, names)

    def measure(task: loads.Task) -> Iterator[tuple[str, loads.Part]]:
        for case, part in cases.measure(task, chosen, args.warm_up, args.set):
            yield case, part | {"keys": args.set}

    return loads.measure_all(
        "gpu_faults", args, names, used, parts, figures=figures, measure=measure
    )


def _parser() -> argparse.ArgumentParser:
    parser = report.options(__doc__, quick="run the load tiny, with the kills and the restart")
    add = parser.add_argument
    add("--loads", nargs="+", choices=loads.LOADS, help="default: 0.6B and 1.7B")
    add("--cases", nargs="+", choices=figures.CASES, help="default: all")
    add("--steps", type=int, default=2, help="calm steps, with which the others are compared")
    add("--warm-up", type=int, default=2, help="the least number of steps before those")
    add("--gpus", type=int, default=1, help="how many of the visible GPUs the job gets")
    add("--set", nargs="+", action="extend", default=[], metavar="KEY=VALUE", help="the job's keys")
    add("--folder", type=Path, help="keep each load's run folders and logs here")
    add("--models", type=Path, default=loads.MODELS, help="where the random models are kept")
    return parser


if __name__ == "__main__":
    sys.exit(main())
