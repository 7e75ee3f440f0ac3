"""Requests straight to two real engines against requests through an SGLang gateway.

    python -m benchmarks.overhead --part routing [--rounds 20] [--groups 32]

Two serving roles with two engines of the tiny model each take turns. They get groups of 4 samples
of 16 tokens: all at once, and then one alone. Prints JSON lines.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from benchmarks.common.served import served
from benchmarks.overhead.turns import Turns

from serving_role import ServingRole

SAMPLES = 4
SAMPLING = {"max_new_tokens": 16, "ignore_eos": True}


def ask(role: ServingRole, name: str) -> None:
    role.generate(name, n=SAMPLES, seeds=list(range(SAMPLES)), sampling=SAMPLING)


def main() -> int:
    parser = Turns.parser(__doc__, rounds=20)
    parser.add_argument("--groups", type=int, default=32)
    turns = Turns(args := parser.parse_args())
    with served(router="own") as own, served(router="smg") as smg:
        roles = {"own": own, "smg": smg}
        for n, router in turns.of(list(roles)):
            for load, groups in (("together", args.groups), ("alone", 1)):
                names = [f"{n}-{load}-{i}" for i in range(groups)]
                tokens = groups * SAMPLES * SAMPLING["max_new_tokens"]
                with turns.timing((router, load), tokens), ThreadPoolExecutor(groups) as threads:
                    list(threads.map(ask, [roles[router]] * groups, names))
    lines = [
        {
            "router": router,
            "samples": args.groups * SAMPLES,
            "median_s": turns.summary((router, "together"))["step_s"],
            "tokens_per_s": round(turns.summary((router, "together"))["tokens_per_s"]),
            "alone_median_s": turns.summary((router, "alone"))["step_s"],
        }
        for router in roles
    ]
    return turns.finish(lines)
