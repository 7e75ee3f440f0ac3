"""Whether killing every role changes the samples or the weights.

    python -m benchmarks.accuracy_under_faults [--out FILE] [--seeds 0 1 2] [--section.key value]

For each seed, smollm2_135m.toml trains once without faults and once while every role gets one
SIGKILL: a trainer group, an engine, rollout, serving, the lighthouse, the weight server and the
supervisor. The seed draws their order and moments. A job whose supervisor is killed is resumed at
once. The job stops after 10 of its 20 steps, so that the six runs take about half an hour. Keep its
batch and learning rate: with 4 prompts and 2e-5, seed 0 learns to repeat the prompt, with or
without faults. Trainers start cold, so that a survivor has to train alone. Further arguments go to
the job.

The aims are that both runs of a seed train on the same tokens in the same steps, and that their
weights differ by at most 1e-4 of the update. Every kill must strike, and every run must end with a
clean ledger and leave nothing behind. Weights are not stored, so --resume reuses only whole pairs.

The plot is written beside --out. --redraw draws it again from that file, and runs nothing.
"""

from __future__ import annotations

import json
import sys
import tempfile
from functools import partial
from pathlib import Path

from benchmarks import report
from benchmarks.accuracy_under_faults import comparison, kills, pair, plot
from benchmarks.accuracy_under_faults.comparison import CALM, KILLED
from benchmarks.common.learning import example_job, series
from benchmarks.common.learning.record import stored_runs

FULL = "--training.steps 10 --rl.eval_interval 5 --recovery.fork_server false"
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
        calm, killed = f"{CALM}/{seed}", f"{KILLED}/{seed}"
        if killed not in arms.runs or arms.runs[killed].difference is None:
            for part in args.parts:
                arms.runs.pop(f"{part}/{seed}", None)
        with tempfile.TemporaryDirectory() as scratch:
            both = {"arguments": seeded, "kept": Path(scratch) / CALM}
            if CALM in args.parts:
                arms.measure(calm, partial(pair.run_calm, **both))
            if KILLED in args.parts:
                arms.measure(
                    killed, partial(pair.run_killed, trace=kills.draw(seed, steps), **both)
                )

    figures = {"arguments": arguments, "prompts": prompts, **arms.figures()}
    aims = comparison.aims(arms.runs)
    code = report.finish("accuracy_under_faults", figures, aims, verify=args.verify, out=args.out)
    if args.out is not None:
        plot.save(arms.runs, args.out.with_suffix(".png"))
    return code


if __name__ == "__main__":
    sys.exit(main())
