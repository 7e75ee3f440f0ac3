"""Plays the episodes of turns.py with the package on the path, and prints their cost as JSON."""

from __future__ import annotations

import asyncio
import json
import random
import sys
import time
from pathlib import Path
from typing import Any

import psutil

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.rollout.environment_episode import EnvironmentEpisode
from torchtitan_rl_ft.rollout.episode import Codec  # the baseline defines it in another module
from torchtitan_rl_ft.rollout.judging import open_environment
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt


def workers_s() -> float:
    times = (child.cpu_times() for child in psutil.Process().children(recursive=True))
    return sum(each.user + each.system for each in times)


async def measure(folder: Path) -> dict[str, float]:
    """Returns CPU milliseconds per turn, from the first replies until all episodes have ended."""
    resolved = resolve(["--job.config_file", str(folder / "job.toml")])
    codec = Codec.of(folder / "model")
    replies = codec.encode_all(json.loads((folder / "replies.json").read_text()))
    context = PluginContext(0, codec.tokenizer, folder / "model")

    async def play(episode: EnvironmentEpisode, rng: random.Random) -> None:
        while await episode.wants_reply():
            episode.input_ids()
            ids = rng.choice(replies)
            episode.add_reply(Sample(ids, [-0.5] * len(ids), [1] * len(ids), "stop"))

    async with open_environment(resolved, context, codec, print, waits=False) as opened:
        # An earlier checkout has one environment for all sets.
        environment: Any = opened.of(Prompt("")) if hasattr(opened, "of") else opened
        episodes = [
            EnvironmentEpisode(environment, Prompt("", index=n), PartialGroup(1))
            for n in range(resolved.sections.environment.workers)
        ]
        await asyncio.gather(*(episode.wants_reply() for episode in episodes))
        workers_before_s = workers_s()  # first, because it takes time itself
        before = time.thread_time(), time.process_time(), workers_before_s
        await asyncio.gather(*(play(e, random.Random(n)) for n, e in enumerate(episodes)))
        after = time.thread_time(), time.process_time(), workers_s()
    if failed := [e.transcript for e in episodes if e.collected != 1]:
        raise SystemExit(f"{len(failed)} episodes have failed, such as {str(failed[0])[-500:]}")
    turns = sum(len(episode.state.turns) for episode in episodes)
    loop, rollout, workers = (1000 * (b - a) / turns for a, b in zip(before, after, strict=True))
    # A transcript lists its sequences only if it has several. The baseline has the same field.
    rows = sum(len(e.transcript.rows) or 1 for e in episodes if e.transcript) / len(episodes)
    return {"loop_ms": loop, "rollout_ms": rollout, "total_ms": rollout + workers, "rows": rows}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(measure(Path(sys.argv[1])))))
