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
import os
import sys
import tempfile
from pathlib import Path

from benchmarks import report
from benchmarks.common import provenance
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
    if min(args.steps, args.warm_up, args.gpus) < 1:
        parser.error("--steps, --warm-up and --gpus must be at least 1")
    if not used and set(names) != {"tiny"}:
        parser.error("no GPU is visible: only --quick runs without one")
    if malformed := [key for key in args.set if "=" not in key]:
        parser.error(f"--set takes SECTION.KEY=VALUE, not {malformed[0]!r}")
    if args.folder and (taken := [name for name in names if (args.folder / name).exists()]):
        parser.error(f"{args.folder / taken[0]} exists: name a new --folder")
    try:
        parts = report.stored_parts(args.out)
    except ValueError as e:
        parser.error(str(e))

    os.environ.update(gpus.only(used))
    origin = dict(provenance.of_this_run())
    if used:
        origin["hardware"] = f"{len(used)} x {used[0].name} with {origin['hardware']}"
    models = loads.provide_models(names, args.models.resolve())
    with tempfile.TemporaryDirectory() as scratch:
        for name in names:
            folder = Path(args.folder or scratch, name).resolve()
            task = loads.Task(name, str(models[name]), str(folder), args.steps, bool(used))
            for case, part in cases.measure(task, chosen, args.warm_up, args.set):
                parts[f"{name}/{case}"] = part | {"keys": args.set, "provenance": origin}
                print(figures.line(f"{name}/{case}", part), flush=True)
                if args.out:
                    aims = report.aims_json(figures.aims(parts))
                    report.store(args.out, {"figures": {"parts": parts}, "aims": aims})
    found = {"parts": parts}
    return report.finish("gpu_faults", found, figures.aims(parts), verify=args.verify, out=args.out)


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
