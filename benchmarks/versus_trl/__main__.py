"""The speed of the example job against TRL's GRPOTrainer, on the same cores.

    python -m benchmarks.versus_trl [--out FILE] [--parts short long] [--section.key value]

TRL is installed into a cache folder (--trl-folder) without its dependencies, so both sides use the
same torch and transformers. Ours is smollm2_135m.toml, with its journal and fault tolerance.
Further arguments go to that job. TRL takes these from the job's configuration: model, prompts and
their order, reward, batch, length limit, temperature, AdamW and clipping. Both train in float32 at
a constant learning rate, and average the loss over the batch's tokens.

The default parts measure samples per second after a warm-up step, in 30 to 60 minutes. Both sides
ignore the end-of-sequence token, so every answer has the same length. The learning rate changes
nothing, and the reward differs within each group, so that we cannot skip samples.

long, long_small, long_tiny: stories of 64 tokens, with 48, 16 and 8 samples per step.
long_stock: our side of `long` with SGLang's own CPU kernels, and without the shared prefill.
short: 48 answers of 12 tokens to the example's prompts.
lora: `long` with an adapter of rank 16, in the layout of one GPU. Our one trainer takes turns with
    one engine, and keeps memory snapshots. TRL has PEFT, and always one rank.

A start lasts from the launch to the end of the first step, less a usual step. Aim: no longer than
TRL's. Its floor, SGLang's import, is timed alone after the runs.
--quick judges only that the jobs were sound and did equal work.

Two more parts run only if --parts names them. They have one seed, so they decide nothing.

no_faults: the time from launch to the first greedy evaluation that reaches --target.
kills: the same, with a SIGKILL half a step after steps 1 and 2. We lose a trainer group and then an
    engine. TRL loses its ranks, and resumes at once. It saves after every step here, which is its
    cheapest interval, and never in the other parts.

Peak memory is the proportional set size of all processes, plus the growth of the host's shared
memory.

TRL's settings are in trl_side.py; --trl-ranks and --trl-config change them. We chose them from
single timings, on two busy AMD EPYC cores unless a row says otherwise:

    generating 48 short answers    generate() 13.7 s, with a static cache 14.2 s; continuous
                                   batching of 256 tokens 14.5 s, of 64 tokens 9.1 s (chosen)
    training on 16 samples         micro-batches of 4 take 6.6 s (chosen), of 8 8.9 s, of 16 9.9 s;
                                   of 8 on one thread 9.8 s
    a step of the short load       two ranks with one thread each 30.7 s and 9.8 GB (chosen); one
                                   rank with two threads 33.3 s and 4.3 GB
    a step of `short`, on a Xeon   continuous batching 31 s (chosen); generate() 30 s, after which
                                   TRL cuts the answers at the end-of-sequence token
    a step of `long`, on a Xeon    continuous batching 79 s (chosen); generate() 85 s, and on one
                                   rank 99 s
    a step of `lora`, on a Xeon    generate() 85 s (chosen), continuous batching 109 s

The larger micro-batches spent 4 s in the kernel, so glibc is told to keep the memory it frees.
bfloat16 and gradient checkpointing, which TRL turns on, are off. We did not try vLLM or
torch.compile, and did not tune the smaller long loads. TRL gets huge pages because we do.
"""

from __future__ import annotations

import compileall
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import ROOT, report
from benchmarks.common import step_parts
from benchmarks.common.learning import example_job, series
from benchmarks.common.learning.record import Run
from benchmarks.common.live.trace import TraceFault
from benchmarks.versus_trl import (
    figures,
    import_floor,
    install,
    loads,
    stock_kernels,
    tables,
    trl_side,
)
from benchmarks.versus_trl.figures import CALM, KILLED, LEARNING, OURS, SIDES, SPEEDUPS, STOCK, TRL

from torchtitan_rl_ft.base.events.log import read_events
from torchtitan_rl_ft.models.platform import cpu_products

TIMED = ("long", STOCK, *(load for load in SPEEDUPS if load != "long"))
PARTS = (*TIMED, *LEARNING)
PROFILED = {"long": step_parts.ENDS, "short": step_parts.ENDS, "lora": step_parts.COLOCATED_ENDS}


def main() -> int:
    parser = series.parser(__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=TIMED)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES)
    parser.add_argument("--target", type=float, default=0.6, help="a held-out accuracy, 0 to 1")
    trl_side.add_options(parser)
    args, overrides = series.parse(parser)
    if not 0 < args.target <= 1:
        parser.error("--target must be in (0, 1]")
    setup = trl_side.setup_of(parser, args, needed=TRL in args.sides)
    trainers = {OURS: example_job.run, TRL: partial(trl_side.run, setup)}

    compileall.compile_dir(ROOT / "torchtitan_rl_ft", quiet=1)  # as pip has done for TRL
    arms = series.Series(args, overrides)
    found = {"trl": install.PINS["trl"], "target": args.target, "overrides": overrides}
    found["trl_ranks"] = args.trl_ranks
    found["onednn"] = [side for side in SIDES if side == OURS or args.trl_onednn]
    found["onednn"] *= cpu_products.use_fastest()
    with tempfile.TemporaryDirectory() as scratch:
        for part in (p for p in PARTS if p in args.parts):
            load = part if part in TIMED else "learn"
            arguments = [*loads.arguments(load, Path(scratch), quick=args.quick), *overrides]
            if part == STOCK:
                if OURS in args.sides:
                    arms.measure(f"{part}/{OURS}", partial(stock_kernels.run, arguments=arguments))
                continue
            for side in args.sides:
                trace = _kills(arms, side) if part == KILLED else []
                arm = partial(trainers[side], arguments=arguments, trace=trace, target=args.target)
                if side == OURS and part in PROFILED:
                    arm = partial(_profiled, arm, part, arms.extra)
                arms.measure(f"{part}/{side}", arm)
        if OURS in args.sides and not args.quick:
            job = example_job.resolved(overrides)
            found["import_s"] = [import_floor.import_s(job, Path(scratch)) for _ in range(2)]

    print(tables.speed_table(arms.runs))
    if stock := figures.stock_speedup(arms.runs):
        print(f"without our CPU kernels: {stock.value:.2f} ± {stock.error:.2f} times TRL's speed")
    if set(args.parts) & set(LEARNING):
        print(tables.time_table(arms.runs, args.target))
    aims = figures.aims(arms.runs, args.target)
    if args.quick:
        aims = {name: aims[name] for name in ("problems", "loads_with_unequal_work")}
    return report.finish(
        "versus_trl", found | arms.figures(), aims, verify=args.verify, out=args.out
    )


def _profiled(arm: Callable[[Path], Run], load: str, found: dict[str, Any], folder: Path) -> Run:
    if not (run := arm(folder)).problems:
        events = list(read_events(folder / "run/events.jsonl"))
        found[f"{load}_parts_s"] = step_parts.seconds(events, PROFILED[load])
    return run


def _kills(arms: series.Series, side: str) -> list[TraceFault]:
    """Half-way through a step, as long as this side's steps took without faults."""
    calm = arms.runs.get(f"{CALM}/{side}")
    step_s = calm.step_s() if calm else 0.0
    return [TraceFault(step, step_s / 2 or 3.0, victim) for step, victim in figures.KILLS]


if __name__ == "__main__":
    sys.exit(main())
