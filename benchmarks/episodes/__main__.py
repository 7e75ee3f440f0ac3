"""Multi-turn episodes: repeated work, speed against TRL, learning under kills.

    python -m benchmarks.episodes [--out FILE] [--parts repeats speed learning] [--resume]

With --resume, parts and seeds that run separately add up in one file. Further arguments go to the
lookup job. --quick kills each role once, times one small step, and leaves out learning.

repeats: the tiny model plays 32 episodes a step, of ten turns with slow calls (slow_tool.toml).
    In each step, one role gets a SIGKILL once half of the calls have ended. The environment logs
    each call, and a forward hook in SGLang logs each token, also one that never leaves its engine.
    What the log has twice was repeated; the rest must equal what was trained. Prefill is not
    counted. Each role is killed three times with the recovery "resume". So are a worker and
    rollout with "replay", which applies to no other role. The cost of restarting the victim's
    episodes is computed from the same log. Aim: "resume" repeats under 5 % of the work in flight.
speed: four steps of examples/lookup after a warm-up step, at a learning rate that changes nothing.
    They have 4 of the example's 6 prompts, because TRL takes minutes a step. TRL is set up as in
    benchmarks.versus_trl. It gets the example's tool, reward and limits, and a chat template whose
    prompts must have our tokens. Aim: 1.5 times as fast.
learning: the example, while a trainer group, an engine, a worker and rollout get one SIGKILL each.
    The seed draws their order and moments. The example's score.py plays the held-out rows with
    transformers alone. Aims for every seed: 85 %, and 40 points above the untrained model.

We chose TRL's settings from single CPU times of one rank, on two busy AMD EPYC cores:

    generating 24 first replies    generate() 32.0 s; continuous batching of 256 tokens 29.5 s, of
                                   64 tokens 26.9 s (chosen), and with 8 requests at most 27.6 s
    training on 4 episodes         micro-batches of 1 take 19.6 s (chosen), of 2 23.2 s, of 4 22.5 s
"""

from __future__ import annotations

import sys
from functools import partial

from benchmarks import report
from benchmarks.common.learning import example_job, series
from benchmarks.episodes import figures, lookup_runs, repeats
from benchmarks.episodes.tables import tables
from benchmarks.episodes.work import ROLES, ROLLOUT, WORKER
from benchmarks.versus_trl import install, trl_side
from benchmarks.versus_trl.figures import OURS, TRL

PARTS = REPEATS, SPEED, LEARNING = "repeats", "speed", "learning"
KILLED = {"resume": ROLES, "replay": (WORKER, ROLLOUT)}

NO_EVALUATION = "--rl.eval_prompts 0"
TIMED = f"{NO_EVALUATION} --optimizer.lr 1e-9 --training.steps 5 --rl.groups_per_step 4"
QUICK = f"{TIMED} --training.steps 2 --rl.groups_per_step 2"


def main() -> int:
    parser = series.parser(__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2], help="of learning")
    trl_side.add_options(parser)
    args, overrides = series.parse(parser, lookup_runs.CONFIG)
    parts = args.parts or ((REPEATS, SPEED) if args.quick else PARTS)
    setup = trl_side.setup_of(parser, args, needed=SPEED in parts)

    arms = series.Series(args, overrides)
    if REPEATS in parts:
        for recovery, roles in KILLED.items():
            arm = partial(repeats.run, recovery=recovery, roles=roles * (1 if args.quick else 3))
            arms.measure(f"{REPEATS}/{recovery}", arm)
    if SPEED in parts:
        timed = [*(QUICK if args.quick else TIMED).split(), *overrides]
        ours = partial(example_job.run, arguments=timed, config=lookup_runs.CONFIG)
        arms.measure(f"{SPEED}/{OURS}", ours)
        arms.measure(f"{SPEED}/{TRL}", partial(lookup_runs.in_trl, setup, arguments=timed))
    if LEARNING in parts:
        arms.measure(figures.UNTRAINED, partial(lookup_runs.untrained, arguments=overrides))
        for seed in args.seeds:
            seeded = [*NO_EVALUATION.split(), *overrides, "--rl.seed", str(seed)]
            arms.measure(f"{LEARNING}/{seed}", partial(lookup_runs.with_kills, arguments=seeded))

    print(*tables(arms.runs).values(), sep="\n\n")
    found = {"trl": install.PINS["trl"], "trl_ranks": args.trl_ranks, "overrides": overrides}
    aims = figures.aims(arms.runs)
    return report.finish("episodes", found | arms.figures(), aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
