"""Do faults cost accuracy?

    python -m benchmarks.accuracy_under_faults [--out FILE] [--seeds 0 1 2] [--section.key value]

For each seed, smollm2_135m.toml trains once without faults and once while every role gets one
SIGKILL: a trainer group, an engine, rollout, serving, the lighthouse, the weight server and the
supervisor. The seed draws their order and moments. A job whose supervisor is killed is resumed at
once. The job stops after 15 of its 20 steps, so that the six runs take about half an hour. Keep its
batch and learning rate: with 4 prompts and 2e-5, seed 0 learns to repeat the prompt, with or
without faults. Further arguments go to the job.

The aim is that the arms' mean held-out accuracies differ by no more than the spread of the seeds,
at the end and at every earlier evaluation. The spread is the range of the runs without faults, and
at least one prompt. Every kill must strike, and every run must end with a clean ledger and leave
nothing behind.

The plot is written beside --out. --redraw draws it again from that file, and runs nothing.
"""

from __future__ import annotations

import json
import sys
from functools import partial

from benchmarks import report
from benchmarks.accuracy_under_faults import comparison, kills, plot
from benchmarks.accuracy_under_faults.comparison import CALM, KILLED
from benchmarks.learning import example_job, series
from benchmarks.learning.record import stored_runs

FULL = "--training.steps 15 --rl.eval_interval 5"
QUICK = (
    "--training.steps 4 --rl.eval_interval 2 --rl.eval_prompts 10 --rl.groups_per_step 2 "
    "--rollout.max_response_tokens 8"
)


def main() -> int:
    parser = series.parser(__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", help="default: 0 1 2, with --quick 0")
    parser.add_argument("--parts", nargs="+", choices=(CALM, KILLED), default=(CALM, KILLED))
    parser.add_argument("--redraw", action="store_true", help="only draw the plot of --out")
    args, overrides = series.parse(parser)
    if args.redraw:
        if not (args.out and args.out.is_file()):
            parser.error("--redraw needs an existing result file as --out")
        runs = stored_runs(json.loads(args.out.read_bytes())["figures"])
        plot.save(runs, args.out.with_suffix(".png"))
        return 0

    arguments = [*(QUICK if args.quick else FULL).split(), *overrides]
    job = example_job.resolved(arguments)
    steps, prompts = job.get("training.steps"), job.get("rl.eval_prompts")
    if steps < 3 or prompts < 1:
        parser.error("the job needs at least 3 steps and 1 held-out prompt")
    arms = series.Series(args, overrides)
    for seed in args.seeds or ([0] if args.quick else [0, 1, 2]):
        seeded = [*arguments, "--rl.seed", str(seed)]
        for part in args.parts:
            trace = kills.draw(seed, steps) if part == KILLED else []
            arms.measure(f"{part}/{seed}", partial(example_job.run, arguments=seeded, trace=trace))

    for p in comparison.points(arms.runs, prompts):
        print(f"step {p.step}: {p.calm} % without faults, {p.killed} % with kills")
    figures = {"arguments": arguments, "prompts": prompts, **arms.figures()}
    aims = comparison.aims(arms.runs, prompts, steps)
    code = report.finish("accuracy_under_faults", figures, aims, verify=args.verify, out=args.out)
    if args.out is not None:
        plot.save(arms.runs, args.out.with_suffix(".png"))
    return code


if __name__ == "__main__":
    sys.exit(main())
