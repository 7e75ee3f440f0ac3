"""The simulated cost of faults on 128 to 100,000 GPUs.

    python -m benchmarks.simulator [--quick] [--verify] [--out DIR] [--seeds 12] [--live FILE]
        [--gpu-faults FILE]

Prints four tables: simulated against published figures, ETTR of four strategies from 128 to
100,000 GPUs, this project on RobustRL's 256 GPUs, and simulated against saved live runs. Writes
simulator.json and simulator.png to DIR (benchmarks/results).

Aim: on 256 GPUs, a job keeps 95 % of its throughput with a trainer kill in every ten steps. That
takes the recovery times in the result of benchmarks.gpu_faults, or else their aims.

--verify exits with 1 if that aim or a target is missed, or no live run is saved. A target that
contradicts other published figures is reported as "conflict" and does not fail --verify.
Takes less than 2 minutes on 2 cores.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from rich.console import Console

from benchmarks import ROOT
from benchmarks.common import provenance
from benchmarks.simulator import gpu_times, report, validation
from benchmarks.simulator import parameters as p
from benchmarks.simulator.estimate import Estimate
from benchmarks.simulator.experiments import ScaleRow, at_scale, stressed, without_faults
from benchmarks.simulator.full_size import FullSizeRow, full_size
from benchmarks.simulator.targets import Target, Verdict, all_targets
from benchmarks.simulator.validation import Comparison, LiveResultsInvalid

RESULTS = Path(__file__).parents[1] / "results"
SCALE_STEP_S = p.HOURS_STEP_S


def main() -> int:
    provenance.of_this_run()
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.simulator",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--verify", action="store_true", help="exit 1 when a target is missed")
    parser.add_argument("--out", type=Path)
    parser.add_argument("--quick", action="store_true", help="2 seeds; writes to outputs/")
    parser.add_argument("--seeds", type=int, help="repeats of each run, at least 2")
    parser.add_argument("--live", type=Path, default=RESULTS / "ettr_live.json")
    parser.add_argument("--gpu-faults", type=Path, help="default: gpu_faults.json, if it exists")
    args = parser.parse_args()
    if args.gpu_faults and not args.gpu_faults.is_file():
        parser.error(f"--gpu-faults: there is no file {args.gpu_faults}")
    try:
        measured = gpu_times.measured(args.gpu_faults or RESULTS / "gpu_faults.json")
    except ValueError as e:
        parser.error(str(e))
    if args.gpu_faults and not measured:
        parser.error(f"--gpu-faults: {args.gpu_faults} lacks a GPU's kills of both roles")
    recoveries = [measured, *p.RECOVERIES] if measured else list(p.RECOVERIES)
    args.out = args.out or (ROOT / "outputs" if args.quick else RESULTS)
    if args.seeds is None:
        args.seeds = 2 if args.quick else 12
    if args.seeds < 2:
        parser.error("--seeds: a confidence interval needs at least 2 repeats")
    args.out.mkdir(parents=True, exist_ok=True)
    began_s, console = time.monotonic(), Console(width=None if sys.stdout.isatty() else 170)
    seeds = range(args.seeds)
    with ProcessPoolExecutor(max_workers=os.cpu_count()) as pool:
        targets_run = pool.submit(all_targets, seeds)
        scale_runs = [pool.submit(at_scale, *cell, SCALE_STEP_S, seeds) for cell in scale_cells()]
        full_size_run = pool.submit(full_size, recoveries, seeds)
        targets = targets_run.result()
        sweep = sweep_at(sweep_step_s(targets), seeds)
        scales = list(chain.from_iterable(run.result() for run in scale_runs))
    report.print_targets(console, targets)
    report.print_scales(console, scales, SCALE_STEP_S, without_faults(SCALE_STEP_S))
    report.print_full_size(console, full := full_size_run.result())
    comparisons = validate(console, args.live)
    took_s = time.monotonic() - began_s
    about = {"seeds": args.seeds, "took_s": took_s}
    write(args.out, targets, scales, sweep, comparisons, full, recoveries, about)
    missed = all_missed(targets, comparisons)
    aims = report.full_size_aims(full, recoveries[0].name)
    missed += [name for name, aim in aims.items() if not aim["met"]]
    report.print_verdict(console, targets, missed)
    console.print(f"{took_s:.0f} s")
    return 1 if args.verify and missed else 0


def scale_cells() -> list[tuple[int, str, float]]:
    """(GPUs, failure rate, failure rate of engines relative to trainers)."""
    cells = [(gpus, rate, 1.0) for rate in p.RATES for gpus in p.SCALES_GPUS]
    return cells + [(gpus, "3.8", p.INFERENCE_RATE_SHARE) for gpus in p.SCALES_GPUS[-3:]]


def all_missed(targets: Sequence[Target], comparisons: Sequence[Comparison]) -> list[str]:
    missed = [t.name for t in targets if t.verdict is Verdict.MISSED]
    if not comparisons:
        missed.append("live: no saved runs to validate against")
    return missed + [f"live {c.arm}, {c.definition}" for c in comparisons if not c.met]


def sweep_step_s(targets: Sequence[Target]) -> float:
    """The step time at which the ETTR of the sweep fits best."""
    return next(t.step_s for t in targets if t.name.startswith("sweep 2 %: ETTR") and t.step_s)


def sweep_at(step_s: float, seeds: Sequence[int]) -> list[dict[str, Any]]:
    make = partial(stressed, gpus=p.SWEEP_GPUS, steps=p.SWEEP_STEPS, step_s=step_s, seeds=seeds)
    rows = []
    for faults in p.SWEEP_FAULTS:
        pairs = make(faults=faults)
        rows.append(
            {
                "faults_percent": 100 * faults / p.SWEEP_STEPS,
                "step_s": step_s,
                "time_percent": asdict(Estimate.of([x.time_percent for x in pairs])),
                "ettr_points": asdict(Estimate.of([x.ettr_points for x in pairs])),
            }
        )
    return rows


def validate(console: Console, live: Path) -> list[Comparison]:
    try:
        comparisons = validation.compare(validation.load_arms(live))
    except FileNotFoundError:
        console.print(f"no live results to validate against: {live} does not exist")
        return []
    except LiveResultsInvalid as e:
        raise SystemExit(f"live results: {e}; run benchmarks.ettr_live again") from e
    report.print_validation(console, comparisons)
    return comparisons


def write(
    out: Path,
    targets: Sequence[Target],
    scales: Sequence[ScaleRow],
    sweep: Sequence[dict[str, Any]],
    comparisons: Sequence[Comparison],
    full: Sequence[FullSizeRow],
    recoveries: Sequence[p.Recovery],
    about: dict[str, Any],
) -> None:
    text = report.to_json(targets, scales, sweep, comparisons, full, recoveries, about)
    (out / "simulator.json").write_text(text)
    report.plot(out / "simulator.png", sweep, scales)


if __name__ == "__main__":
    sys.exit(main())
