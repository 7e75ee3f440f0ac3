"""The plain loop: generate, sleep, train, wake and reload. plain_side.py starts this process.

SGLang's children import this module too, so it imports the large libraries only in `main`.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import sys
import time
from collections import defaultdict
from collections.abc import Generator, Sequence
from importlib.metadata import version
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING

from benchmarks.gpu_step import loads
from benchmarks.gpu_step.figures import GENERATE, LIGER, PASSES, PLAIN, UPDATE, Part

from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.models.platform.sglang_server import bind_stores_to_loopback

if TYPE_CHECKING:
    from benchmarks.gpu_step.plain_engine import Engine, Sample
    from benchmarks.gpu_step.plain_trainer import Trainer

GO = "go"
"""The process leaves the GPU alone until this file is in its folder."""

LIBRARIES = ("sglang", "torch", "transformers", "trl", "peft", "liger_kernel")
WARM_UP_TOKENS = 16
LIGER_MICRO_BATCHES = 4
MAX_LOGPROB_GAP = 0.2
"""A larger mean gap between engine and trainer shows that a reload has failed."""


def result_file(folder: Path, side: str) -> Path:
    return folder / f"{side}.json"


class Clock:
    """Collects the seconds of each phase, up to the end of its work on the GPU."""

    def __init__(self, trainer: Trainer) -> None:
        self.phases_s: dict[str, list[float]] = defaultdict(list)
        self._trainer = trainer

    @contextlib.contextmanager
    def phase(self, name: str, scale: float = 1.0) -> Generator[None]:
        started_s = time.monotonic()
        yield
        self._trainer.synchronize()
        self.phases_s[name].append(round(scale * (time.monotonic() - started_s), 4))
        print(f"{name}: {self.phases_s[name][-1]} s")


def main(task: loads.Task, sides: Sequence[str], sglang: Sequence[str]) -> None:
    from benchmarks.gpu_step.plain_engine import Engine

    engine = Engine(task, sglang)  # SGLang must be imported before torch

    from benchmarks.gpu_step.plain_trainer import Trainer

    folder = Path(task.folder, "plain")
    while not (folder / GO).exists():
        time.sleep(0.1)
    started_s = time.monotonic()
    engine.start()
    trainer = Trainer(task, liger=False)
    _warm_up(task, engine, trainer)
    notes = {"versions": {name: version(name) for name in LIBRARIES}, "sglang": list(sglang)}
    notes |= {"start_and_warm_up_s": round(time.monotonic() - started_s, 1)}
    part, samples = _steps(task, engine, trainer)
    write_atomic(result_file(folder, PLAIN), json.dumps(part | notes).encode())
    if LIGER in sides:
        del trainer
        engine.sleep()
        part = _passes(task, Trainer(task, liger=True), samples)
        write_atomic(result_file(folder, LIGER), json.dumps(part).encode())


def _warm_up(task: loads.Task, engine: Engine, trainer: Trainer) -> None:
    """Run a step with short responses, and a micro-batch of each width that the load can have."""
    samples = engine.generate(loads.prompts(task.load.prompts), WARM_UP_TOKENS)
    engine.sleep()
    limit = task.load.response_tokens
    for tokens in [limit] if task.load.size else range(limit, 0, -trainer.MULTIPLE):
        stretched = [
            s._replace(response=_cycled(s.response, tokens), logprobs=_cycled(s.logprobs, tokens))
            for s in samples[: trainer.rows]
        ]
        trainer.passes(trainer.micro_batches(stretched))
    trainer.update()
    engine.wake()
    engine.reload(trainer.weights())


def _cycled(values: list, length: int) -> list:
    return list(itertools.islice(itertools.cycle(values), length))


def _steps(task: loads.Task, engine: Engine, trainer: Trainer) -> tuple[Part, list[Sample]]:
    """Return the figures of the timed steps, and the last batch."""
    load, clock, tokens, gaps, samples = task.load, Clock(trainer), [], [], []
    for step in range(task.steps):
        batch = loads.prompts((step + 2) * load.prompts)[-load.prompts :]
        with clock.phase(GENERATE):
            samples = engine.generate(batch, load.response_tokens)
        with clock.phase("sleep"):
            engine.sleep()
        with clock.phase(PASSES):
            gaps.append(trainer.passes(trainer.micro_batches(samples)))
        with clock.phase(UPDATE):
            trainer.update()
        with clock.phase("wake"):
            engine.wake()
        with clock.phase("reload"):
            engine.reload(trainer.weights())
        tokens.append(sum(len(sample.response) for sample in samples))
    agree = fmean(gaps) <= MAX_LOGPROB_GAP
    problems = [] if agree else [f"the log-probs of engine and trainer differ by {fmean(gaps):.2g}"]
    part = {"phases_s": clock.phases_s, "response_tokens": tokens, "problems": problems}
    return part | {"metrics": {"logprob_diff/mean": gaps}} | trainer.settings(), samples


def _passes(task: loads.Task, trainer: Trainer, samples: list[Sample]) -> Part:
    """Time some evenly spaced micro-batches, and scale that by their share of the padded tokens."""
    whole = trainer.micro_batches(samples)
    stride = max(1, len(whole) // LIGER_MICRO_BATCHES)
    timed = whole[stride // 2 :: stride]
    share = sum(rows.ids.numel() for rows in timed) / sum(rows.ids.numel() for rows in whole)
    gap = trainer.passes(timed)
    trainer.update()
    trainer.synchronize()
    clock = Clock(trainer)
    for _ in range(task.steps):
        with clock.phase(PASSES, 1 / share):
            trainer.passes(timed)
        with clock.phase(UPDATE):
            trainer.update()
    tokens = [sum(len(sample.response) for sample in samples)] * task.steps
    part = {"phases_s": clock.phases_s, "response_tokens": tokens, "timed_share": round(share, 3)}
    return part | {"metrics": {"logprob_diff/mean": [gap]}, "problems": []} | trainer.settings()


if __name__ == "__main__":
    order = json.loads(sys.argv[1])
    main(loads.Task(*order["task"]), order["sides"], order["sglang"])
elif __name__ == "__mp_main__":
    bind_stores_to_loopback()
