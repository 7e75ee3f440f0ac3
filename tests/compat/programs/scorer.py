"""Scores responses with the rewards of ./job.toml, as the rollout role does: STEPS.json PATIENCE_S

No command scores several groups without a real job. This file therefore uses internal names, and
has to run on every release. When those names change, add a case to `score_group` or `main`.
"""

import asyncio
import json
import math
import sys
from pathlib import Path

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.tiny import make_tiny_model, tiny_tokenizer
from torchtitan_rl_ft.rollout import judging
from torchtitan_rl_ft.rollout.protocols import PluginContext, Prompt, Response


async def score_group(scorer, number, texts):
    row = json.loads(Path("rows.jsonl").read_text().splitlines()[number])
    prompt = Prompt(row["prompt"], row["answer"], index=number, columns=row)
    responses = [Response(text, [3], "stop") for text in texts]
    if hasattr(scorer, "score"):
        from torchtitan_rl_ft.rollout.episode import Episode

        episodes = [Episode(i, [], 1, None) for i in range(len(texts))]
        judged = await scorer.score(prompt, episodes, responses)
    else:  # 0.1.0
        judged = await scorer.rewards.judge(prompt, responses)
    return [None if math.isnan(reward) else reward for reward in judged.rewards]


async def main(steps, patience_s):
    job = resolve(["--job.config_file", "job.toml"])
    job.run_folder.path.mkdir(exist_ok=True)
    context = PluginContext(0, tiny_tokenizer(), make_tiny_model("model", 0))
    opened = getattr(judging, "open_scorer", None) or judging.open_judge  # before 0.3.0
    rewards, ended = [], "normally"

    def warn(text):
        print(f"warning: {text}", file=sys.stderr)

    async with opened(job, context, warn, lambda: len(rewards)) as scorer:
        for groups in steps:
            numbered = enumerate(groups, start=sum(map(len, rewards)))
            step = asyncio.gather(*(score_group(scorer, *group) for group in numbered))
            try:
                rewards.append(await asyncio.wait_for(step, patience_s))
            except Exception as error:
                warn(repr(error))
                ended = "still waiting" if type(error) is TimeoutError else "with an error"
                break
    print(json.dumps({"rewards": rewards, "ended": ended}))


if __name__ == "__main__":
    asyncio.run(main(json.loads(Path(sys.argv[1]).read_text()), float(sys.argv[2])))
