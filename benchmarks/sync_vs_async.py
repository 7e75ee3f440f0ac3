"""How much async mode learns per step, against sync mode.

    python -m benchmarks.sync_vs_async [--out FILE] [--seeds 0 1 2] [--section.key value]

Each run is a whole job of rl_ft.toml with one trainer, one engine, a quarter of the batch and a
constant learning rate. It ends before the model masters the task. Its gain is the mean training
reward of the last quarter of the steps, minus that of the first step. An async run is compared with
the sync run of the same seed and number of updates. Further arguments go to the job.

The aim is that async runs keep 90 % of the gain, unless they clip against the engine.
The comparison counts only if the async samples are really old, and no run is near a reward of 1.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Callable, Mapping
from functools import partial

from benchmarks import report
from benchmarks.common.learning import example_job, series
from benchmarks.common.learning.record import Run
from benchmarks.report import Aim

CONFIG = "rl_ft.toml"
JOB = (
    "--fault_tolerance.replica_groups 1 --rollout.engines 1 --rl.groups_per_step 16 "
    "--rl.samples_per_prompt 8 --rl.eval_prompts 0 --lr_scheduler.decay_ratio 0 "
    "--checkpoint.interval 1000"
)
STEPS, QUICK_STEPS = 32, 4

ASYNC = "--rl.mode async --rl.max_policy_age 2"
UPDATES = "--rl.updates_per_batch 2 --optimizer.lr 1e-3"
ARMS = {
    "sync": "",
    "async_grpo": f"{ASYNC} --rl.clip_against engine",
    "async_tis": f"{ASYNC} --rl.loss tis",
    "sync_updates": UPDATES,
    "async_updates": f"{ASYNC} {UPDATES}",
}
BASELINES = {"async_grpo": "sync", "async_tis": "sync", "async_updates": "sync_updates"}
AIMED = ("async_tis", "async_updates")


def by_seed(runs: Mapping[str, Run], arm: str) -> dict[str, Run]:
    """The runs of an arm that had no problem."""
    named = ((*name.split("/"), run) for name, run in runs.items())
    return {seed: run for of, seed, run in named if of == arm and not run.problems}


def final_reward(run: Run) -> float:
    return statistics.mean(step.reward for step in run.steps[-len(run.steps) // 4 :])


def mean_reward(run: Run) -> float:
    """Unlike the final reward, it shows a lag that a run makes up later."""
    return statistics.mean(step.reward for step in run.steps)


def mean_age(run: Run) -> float:
    return statistics.mean(step.age for step in run.steps)


def gain_kept(
    runs: Mapping[str, Run],
    arm: str,
    reward: Callable[[Run], float] = final_reward,
    baseline: str = "",
) -> tuple[float, ...]:
    """For each seed whose baseline learned, the arm's gain over the baseline's."""
    baselines, kept = by_seed(runs, baseline or BASELINES[arm]), []
    for seed, run in by_seed(runs, arm).items():
        if seed in baselines:
            start = baselines[seed].steps[0].reward
            if (gain := reward(baselines[seed]) - start) > 0:
                kept.append((reward(run) - start) / gain)
    return tuple(kept)


def aims_of(runs: Mapping[str, Run], *, quick: bool) -> dict[str, Aim]:
    aims = {"problems": Aim(sum(len(run.problems) for run in runs.values()), 0)}
    if quick:
        return aims
    if finals := [final_reward(run) for run in runs.values() if not run.problems]:
        aims["highest_final_reward"] = Aim(max(finals), 0.95)
    if ages := [mean_age(run) for arm in BASELINES for run in by_seed(runs, arm).values()]:
        aims["lowest_async_age"] = Aim(min(ages), 1.0, at_most=False)
    for arm in AIMED:
        if kept := gain_kept(runs, arm):
            aims[f"{arm}/gain_kept"] = Aim.mean(kept, 0.9, at_most=False)
    return aims


def main() -> int:
    parser = series.parser(__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", help="default: 0 1 2, with --quick 0")
    parser.add_argument("--parts", nargs="+", choices=ARMS, default=list(ARMS))
    args, overrides = series.parse(parser, CONFIG)
    shared = [*JOB.split(), "--training.steps", str(QUICK_STEPS if args.quick else STEPS)]
    arms = series.Series(args, overrides)
    for seed in args.seeds or ([0] if args.quick else [0, 1, 2]):
        for arm in args.parts:
            arguments = [*shared, *ARMS[arm].split(), "--rl.seed", str(seed), *overrides]
            job = partial(example_job.run, arguments=arguments, config=CONFIG)
            arms.measure(f"{arm}/{seed}", job)

    for arm in ARMS:
        if runs := by_seed(arms.runs, arm).values():
            line = f"{arm:14} final reward " + " ".join(f"{final_reward(r):.3f}" for r in runs)
            if arm in BASELINES:
                for what, reward in (("gain kept", final_reward), ("over all steps", mean_reward)):
                    kept = gain_kept(arms.runs, arm, reward)
                    line += f", {what} " + " ".join(f"{share:.0%}" for share in kept)
            print(line)
    figures = {"arguments": [*shared, *overrides], **arms.figures()}
    aims = aims_of(arms.runs, quick=args.quick)
    return report.finish("sync_vs_async", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
