"""How much async mode learns from old samples, with a trust region and without.

    python -m benchmarks.trust_region [--out FILE] [--seeds 0 1 2] [--section.key value]

Each run is a whole job of rl_ft.toml with one trainer, one engine and a constant learning rate. The
model learns to count upward for 24 tokens. The trainer waits until rollout is four steps ahead, so
the samples' age does not depend on the machine. Gains are those of benchmarks.sync_vs_async.
Further arguments go to the job.

The aim is that runs gain at least as much with the region as without, on average over the seeds.
The comparison counts only if the answers are long and old, the region masks tokens, and no run is
near a reward of 1.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from functools import partial
from statistics import mean

from benchmarks import report
from benchmarks.common.learning import example_job, old_samples, series
from benchmarks.common.learning.record import Run
from benchmarks.report import Aim
from benchmarks.sync_vs_async import CONFIG, by_seed, final_reward, gain_kept

AGE, STEPS, QUICK_STEPS = 4, 32, 8
JOB = (
    "--fault_tolerance.replica_groups 1 --rollout.engines 1 --rl.groups_per_step 8 "
    "--rl.samples_per_prompt 8 --rl.eval_prompts 0 --lr_scheduler.decay_ratio 0 "
    f"--checkpoint.interval 1000 --rl.mode async --rl.max_policy_age {AGE} "
    f"--rollout.max_prompt_tokens 8 --rollout.max_response_tokens {old_samples.TOKENS}"
)
PLUGINS = (
    *("--rl.reward", f"{old_samples.__file__}:counting"),
    *("--rl.loss_function", f"{old_samples.__file__}:late_grpo"),
)
WIDTHS = {"without": "0", "with": "0.2"}


def age(run: Run) -> float:
    """Without the first steps, for which no policy is old enough."""
    return mean(step.age for step in run.steps[AGE:])


def answer_tokens(run: Run) -> float:
    return mean(step.answer_tokens / step.samples for step in run.steps)


def masked(run: Run) -> float:
    return mean(step.masked for step in run.steps)


def aims_of(runs: Mapping[str, Run], *, quick: bool) -> dict[str, Aim]:
    aims = {"problems": Aim(sum(len(run.problems) for run in runs.values()), 0)}
    if sound := [run for run in runs.values() if not run.problems]:
        aims["lowest_age"] = Aim(min(map(age, sound)), AGE - 0.1, at_most=False)
    kept = gain_kept(runs, "with", baseline="without")
    if kept and not quick:
        shares = map(masked, by_seed(runs, "with").values())
        aims["lowest_masked_share"] = Aim(min(shares), 0.01, at_most=False)
        aims["fewest_answer_tokens"] = Aim(min(map(answer_tokens, sound)), 20, at_most=False)
        aims["highest_final_reward"] = Aim(max(map(final_reward, sound)), 0.95)
        aims["gain_kept"] = Aim.mean(kept, 1.0, at_most=False)
    return aims


def main() -> int:
    parser = series.parser(__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", help="default: 0 1 2, with --quick 0")
    parser.add_argument("--parts", nargs="+", choices=WIDTHS, default=list(WIDTHS))
    args, overrides = series.parse(parser, CONFIG)
    shared = [*JOB.split(), "--training.steps", str(QUICK_STEPS if args.quick else STEPS)]
    arms = series.Series(args, overrides)
    for seed in args.seeds or ([0] if args.quick else [0, 1, 2]):
        for arm in args.parts:
            own = "--rl.trust_region", WIDTHS[arm], "--rl.seed", str(seed)
            arguments = [*shared, *PLUGINS, *own, *overrides]
            job = partial(example_job.run, arguments=arguments, config=CONFIG)
            arms.measure(f"{arm}/{seed}", job)

    for arm in WIDTHS:
        finals = map(final_reward, by_seed(arms.runs, arm).values())
        print(f"{arm:8} final reward", *(f"{final:.3f}" for final in finals))
    figures = {"arguments": [*shared, *overrides], **arms.figures()}
    aims = aims_of(arms.runs, quick=args.quick)
    return report.finish("trust_region", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
