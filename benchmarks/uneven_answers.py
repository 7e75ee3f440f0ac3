"""SmolLM2's sync step on two engines, with answers of natural, uneven length.

    python -m benchmarks.uneven_answers [--before COMMIT] [--out FILE] [--section.key value]

The same job runs with the code of an earlier commit, and then with this one. By default that is the
last commit whose router gave each prompt group to one engine. The seeds are the same, so the steps
are compared in pairs. The first step is left out, because the engines start during it.
Further arguments go to the job.
"""

from __future__ import annotations

import json
import sys
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import report
from benchmarks.common.learning import example_job, series
from benchmarks.common.learning.record import Run
from benchmarks.report import Aim

from torchtitan_rl_ft.events.metric_rows import read_metrics

BEFORE = "e8fa3920"
JOB = (
    "--fault_tolerance.replica_groups=1 --rollout.engines=2 --rl.mode=sync --training.steps=4 "
    "--rl.groups_per_step=4 --rl.samples_per_prompt=4 --rl.eval_prompts=0 --optimizer.lr=1e-6 "
    "--rollout.max_prompt_tokens=128 --rollout.max_response_tokens=128"
)
QUICK = "--training.steps=2 --rollout.max_response_tokens=40 --rl.groups_per_step=1"
QUESTIONS = (
    "What is the capital of {}?",
    "Describe {} in one sentence.",
    "Which dish should I try in {}?",
    "Plan a weekend in {}.",
)
COUNTRIES = ("France", "Japan", "Mexico", "Egypt", "India", "Italy", "Canada", "Brazil")
REWARD = "def words(completions, **_):\n    return [len(str(c).split()) % 5 for c in completions]\n"
"""It varies, so that every answer is trained on, and favours no length."""

METRICS = ("rollout/span_s", "response_tokens/", "engines/")


def run(folder: Path, arguments: list[str], commit: str | None, figures: dict[str, Any]) -> Run:
    """Also stores each step's METRICS in `figures`."""
    folder.mkdir(parents=True)
    rows = ({"prompt": question.format(c)} for question in QUESTIONS for c in COUNTRIES)
    (folder / "data.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "reward.py").write_text(REWARD)
    task = "--data.path", f"{folder}/data.jsonl", "--rl.reward", f"{folder}/reward.py:words"
    package = example_job.package_of(commit, folder / "package") if commit else None
    result = example_job.run(folder / "job", [*task, *arguments], package=package)
    figures[folder.name] = [
        {key: value for key, value in row.items() if key.startswith(METRICS)}
        for row in read_metrics(folder / "job" / "run" / "metrics.jsonl")
    ]
    return result


def main() -> int:
    parser = series.parser(__doc__)
    parser.add_argument("--before", default=BEFORE, help="the commit to compare with")
    args, overrides = series.parse(parser)
    arguments = [*JOB.split(), *(QUICK.split() if args.quick else ()), *overrides]
    arms = series.Series(args, overrides)
    job = partial(run, arguments=arguments, figures=arms.extra)
    before = arms.measure("before", partial(job, commit=args.before))
    after = arms.measure("after", partial(job, commit=None))

    aims = {"problems": Aim(len(before.problems + after.problems), 0)}
    if aims["problems"].met:
        for name, arm in arms.runs.items():
            steps = zip(arm.steps[1:], arm.step_times(), arms.extra[name][1:], strict=True)
            for step, step_s, row in steps:
                generation = f"{row['rollout/span_s']:.1f} s for {step.answer_tokens} tokens"
                print(f"{name:6} step {step.step}: {step_s:.1f} s, of which {generation}")
        pairs = zip(after.step_times(), before.step_times(), strict=True)
        if not args.quick and (ratios := [new / old for new, old in pairs]):
            aims["step_after_over_before"] = Aim.mean(ratios, 1.02)
    return report.finish("uneven_answers", arms.figures(), aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
