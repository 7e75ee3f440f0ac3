"""Held-out reward with and without the corrections for top_p and old samples.

    python -m benchmarks.corrections --baseline CHECKOUT [--out FILE] [--seeds 0 1 2]

Each run is a short job of smollm2_135m.toml with one trainer and one engine. Its learning rate is
low, so that no run masters the task. The result is the mean reward of four sampled responses to
each of 50 held-out prompts, after the last step. Further arguments go to the job.

`top_p` samples with rollout.top_p = 0.8. No key turns that correction off, so the runs without it
use CHECKOUT, which must be from before the correction, such as release 0.6.0. `old` trains on
samples that are up to eight steps old, with and without rl.score_centering. Its trainer waits for
rollout, so the samples' age does not depend on the machine.

The aim is that a correction costs no reward, on average over the seeds.
"""

from __future__ import annotations

import itertools
import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from unittest import mock

from benchmarks import ROOT, report
from benchmarks.common.learning import example_job, series
from benchmarks.common.learning.record import Run
from benchmarks.report import Aim

AGE, QUICK_STEPS = 8, 2
JOB = (
    "--fault_tolerance.replica_groups 1 --rollout.engines 1 --rl.groups_per_step 4 "
    "--rollout.max_prompt_tokens 64 --rollout.max_response_tokens 8 --optimizer.lr 2e-6 "
    "--rl.eval_interval 0 --rl.eval_prompts 50 --rl.eval_samples_per_prompt 4 "
    "--checkpoint.interval 1000 --recovery.fork_server false"
)
CASES = {
    "top_p": "--rollout.top_p 0.8 --training.steps 10",
    "old": f"--rl.mode async --rl.max_policy_age {AGE} --training.steps 18",
}
PARTS = [f"{case}/{side}" for case in CASES for side in ("without", "with")]
SITE = Path(__file__).parent / "site"


def run(folder: Path, arguments: Sequence[str], paths: Sequence[Path]) -> Run:
    """Run a job whose processes import from `paths` first."""
    with mock.patch.dict(os.environ, PYTHONPATH=os.pathsep.join(map(str, paths))):
        return example_job.run(folder, arguments)


def rewards(runs: Mapping[str, Run], part: str) -> dict[str, float]:
    """Return the held-out reward of each sound run of a part, by its seed."""
    found = {}
    for name, each in runs.items():
        of_part, _, seed = name.rpartition("/")
        if of_part == part and not each.problems:
            found[seed] = each.evaluations[-1].reward or 0.0
    return found


def aims_of(runs: Mapping[str, Run]) -> dict[str, Aim]:
    aims = {"problems": Aim(sum(len(each.problems) for each in runs.values()), 0)}
    old = [each for name, each in runs.items() if name.startswith("old/") and not each.problems]
    if ages := [step.age or 0.0 for each in old for step in each.steps[AGE:]]:
        aims["lowest_age"] = Aim(min(ages), AGE - 1, at_most=False)
    for case in CASES:
        without, corrected = rewards(runs, f"{case}/without"), rewards(runs, f"{case}/with")
        if gains := [corrected[seed] - without[seed] for seed in corrected if seed in without]:
            aims[f"{case}_gain"] = Aim.mean(gains, 0.0, at_most=False)
    return aims


def main() -> int:
    parser = series.parser(__doc__)
    parser.add_argument("--baseline", type=Path, help="a checkout that does not correct for top_p")
    parser.add_argument("--seeds", type=int, nargs="+", help="default: 0 1 2, with --quick 0")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    args, overrides = series.parse(parser)
    has_baseline = args.baseline and (args.baseline / "torchtitan_rl_ft").is_dir()
    if "top_p/without" in args.parts and not has_baseline:
        parser.error("top_p/without needs a checkout as --baseline: make one with git worktree add")
    arms = series.Series(args, overrides)
    seeds = args.seeds or ([0] if args.quick else [0, 1, 2])
    for seed, part in itertools.product(seeds, args.parts):
        case = part.partition("/")[0]
        arguments = f"{JOB} {CASES[case]} --rl.seed {seed}".split()
        if args.quick:
            arguments += ["--training.steps", str(QUICK_STEPS), "--rl.eval_prompts", "4"]
        if part == "old/with":
            arguments += ["--rl.score_centering", "true"]
        paths = [SITE, ROOT] if case == "old" else [ROOT]
        if part == "top_p/without":
            paths = [args.baseline.resolve()]
        arms.measure(f"{part}/{seed}", partial(run, arguments=arguments + overrides, paths=paths))

    for part in PARTS:
        found = rewards(arms.runs, part).values()
        print(f"{part:14} held-out reward", *(f"{reward:.3f}" for reward in found))
    aims = aims_of(arms.runs)
    return report.finish("corrections", arms.figures(), aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
