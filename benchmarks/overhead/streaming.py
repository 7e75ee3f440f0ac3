"""What it costs that engines stream: requests for samples, streamed and not.

    python -m benchmarks.overhead --part streaming [--rounds 8] [--intervals 1,8,16,32,64]

Two serving roles with two real engines of the tiny model each take turns. One streams every
request, and the other none. On a busy machine, compare the CPU times. Prints JSON lines.
"""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor

from benchmarks.common.served import cpu_s, served
from benchmarks.overhead.turns import Turns

from serving_role import ServingRole

WORK = {"128 x 16": (16, 8, 16), "32 x 256": (4, 8, 256)}
"""Groups asked for at once, samples of a group, tokens of a sample."""

NEVER = 0
ALWAYS_STREAMS, NEVER_STREAMS = 1, 1_000_000


def burst(turns: Turns, role: ServingRole, work: str, interval: int, name: str) -> None:
    """Time one set of groups, asked for at once."""
    groups, samples, tokens = WORK[work]
    sampling = {"max_new_tokens": tokens, "ignore_eos": True}
    if interval != NEVER:
        sampling["stream_interval"] = interval

    def ask(group: int) -> None:
        seeds = [random.randrange(2**31) for _ in range(samples)]
        prompt = [3, 4, 5, 6 + group % 8]
        request = {"input_ids": prompt, "n": samples, "seeds": seeds, "sampling": sampling}
        answer = role.generate(f"{name}-{group}", **request)
        assert sum(len(s["output_ids"]) for s in answer) == samples * tokens

    with (
        turns.timing((work, interval), groups * samples * tokens, lambda: cpu_s(role)),
        ThreadPoolExecutor(groups) as threads,
    ):
        list(threads.map(ask, range(groups)))


def main() -> int:
    parser = Turns.parser(__doc__, rounds=8)
    parser.add_argument("--intervals", default="1,8,16,32,64")
    turns = Turns(args := parser.parse_args())
    intervals = sorted({NEVER, *map(int, args.intervals.split(","))})
    with (
        served(stream_interval_tokens=ALWAYS_STREAMS) as streamed,
        served(stream_interval_tokens=NEVER_STREAMS) as whole,
    ):
        for n, interval in turns.of(intervals):
            for work in WORK:
                role = whole if interval == NEVER else streamed
                burst(turns, role, work, interval, f"{work}-{interval}-{n}")
    lines = [
        {
            "work": work,
            "interval": interval or "not streamed",
            "best_tokens_per_s": round(turns.summary((work, interval), max)["tokens_per_s"]),
            **turns.summary((work, interval)),
        }
        for work in WORK
        for interval in intervals
    ]
    return turns.finish(lines)
