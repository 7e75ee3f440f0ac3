"""Learning with a bfloat16 engine, against release 0.2.0.

    python -m benchmarks.bfloat16 [--parts gspo lora] [--seeds 0 1 2] [--quick] [--verify]
                                  [--out FILE] [--section.key value]

Each run is a job of rl_ft.toml with one trainer and one engine. The release is read from the git
history. transformers computes the exact expected reward of the initial model, of the trainer's last
weights and of those that the engine got, so that the scores have no sampling noise.

gspo: the paper's clip range and one update per batch. The release clips against the engine.
lora: the first steps at the LoRA recipe's rate. The release rounds merged weights to nearest.

Aims: nothing is clipped, the engine gets 95 % of the adapter's update, and neither the trainer's
nor the engine's weights gain less reward than with the release.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean

from benchmarks import report
from benchmarks.common.learning import example_job, series
from benchmarks.common.learning.record import Run
from benchmarks.report import Aim
from benchmarks.sync_vs_async import CONFIG, by_seed

RELEASE = "41bc0ae"
SIDES = ("before", "after")
JOB = (
    "--fault_tolerance.replica_groups 1 --rollout.engines 1 --rl.groups_per_step 16 "
    "--rl.samples_per_prompt 8 --rl.eval_prompts 0 --lr_scheduler.decay_ratio 0 "
    '--rollout.engine_args ["--dtype=bfloat16"]'
)
PARTS = {
    "gspo": "--rl.loss gspo --rl.loss_norm sample --rl.clip_ratio_low 3e-4 "
    "--rl.clip_ratio_high 4e-4 --training.steps 20",
    "lora": "--lora.rank 16 --optimizer.lr 1e-5 --training.dtype bfloat16 --training.steps 10",
}
FILES = "--export.final false --rollout.weight_transport disk --rollout.retain_ttl 0"


def measure(folder: Path, arguments: Sequence[str], side: str) -> Run:
    from benchmarks.common.learning.sorting_scores import scores  # imports transformers

    package = example_job.package_of(RELEASE, folder / "release") if side == "before" else None
    steps = example_job.resolved(arguments, CONFIG).get("training.steps")
    outputs = [*FILES.split(), f"--checkpoint.interval={steps}"]
    run = example_job.run(
        folder / "job", arguments, outputs=outputs, config=CONFIG, package=package
    )
    if not run.problems:
        run.scores = scores(folder / "job" / "run", steps)
    return run


def gain(run: Run, weights: str) -> float:
    """In points of expected reward. `weights` is "trainer" or "engine"."""
    return run.scores[weights] - run.scores["initial"]


def clipped(run: Run) -> float:
    return fmean(step.clipped or 0 for step in run.steps)


def aims_of(runs: Mapping[str, Run], *, quick: bool) -> dict[str, Aim]:
    aims = {"problems": Aim(sum(len(run.problems) for run in runs.values()), 0)}
    if gspo := by_seed(runs, "gspo_after").values():
        aims["gspo/clipped"] = Aim(max(map(clipped, gspo)), 0)
    if quick:
        return aims
    if shares := [run.scores["update"] for run in by_seed(runs, "lora_after").values()]:
        aims["lora/update_served"] = Aim.mean(shares, 95, at_most=False)
    for part, weights in (("gspo", "trainer"), ("lora", "trainer"), ("lora", "engine")):
        before, after = (by_seed(runs, f"{part}_{side}") for side in SIDES)
        if more := [
            gain(after[s], weights) - gain(before[s], weights) for s in after if s in before
        ]:
            aims[f"{part}/{weights}_gain_over_release"] = Aim.mean(more, 0, at_most=False)
    return aims


def main() -> int:
    parser = series.parser(__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", help="default: 0 1 2, with --quick 0")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES)
    args, overrides = series.parse(parser, CONFIG)
    arms, short = series.Series(args, overrides), ["--training.steps=3"] if args.quick else []
    for seed in args.seeds or ([0] if args.quick else [0, 1, 2]):
        for part in args.parts:
            keys = [*JOB.split(), *PARTS[part].split(), f"--rl.seed={seed}", *short, *overrides]
            for side in args.sides:
                arms.measure(f"{part}_{side}/{seed}", partial(measure, arguments=keys, side=side))
    aims = aims_of(arms.runs, quick=args.quick)
    return report.finish("bfloat16", arms.figures(), aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
