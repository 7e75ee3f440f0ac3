"""The time of 256 calls of an `async` reward that waits 3 s, against one call.

    python -m benchmarks.waiting_rewards [--quick] [--verify] [--out FILE]

Each trial loads the reward from a file with `rl.reward_concurrency = 256`, scores one response, and
then 32 groups of 8.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.report import Aim, finish, options

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.tiny import tiny_tokenizer
from torchtitan_rl_ft.plugins.protocols import PluginContext, Prompt, Response
from torchtitan_rl_ft.rewards.weighted import WeightedRewards, open_rewards

REWARD = """
import asyncio

async def reward(prompt, response):
    await asyncio.sleep(3)
    return 1.0
"""


async def timed(rewards: WeightedRewards, groups: int, size: int) -> float:
    began_s, responses = time.monotonic(), [Response("12", [6, 2], "stop")] * size
    found = await asyncio.gather(*(rewards.judge(Prompt("21>"), responses) for _ in range(groups)))
    if any(judged.rewards != [1.0] * size for judged in found):
        raise RuntimeError("a call has failed")
    return round(time.monotonic() - began_s, 3)


async def trial(file: Path) -> tuple[float, float]:
    context = PluginContext(0, tiny_tokenizer(), file.parent)
    job = resolve([f"--rl.reward={file}:reward", "--rl.reward_concurrency=256"])
    rewards = await open_rewards(job, context, print)
    try:
        return await timed(rewards, 1, 1), await timed(rewards, 32, 8)
    finally:
        await rewards.close()


def main() -> int:
    args = options(__doc__, quick="2 trials instead of 4").parse_args()
    with tempfile.TemporaryDirectory() as folder:
        (file := Path(folder) / "waits.py").write_text(REWARD)
        trials = [asyncio.run(trial(file)) for _ in range(2 if args.quick else 4)]
    one_s, many_s = zip(*trials, strict=True)
    figures, aims = (
        {"one_s": one_s, "many_s": many_s},
        {"many_over_one": Aim.ratio(many_s, one_s, 2)},
    )
    return finish("waiting_rewards", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
