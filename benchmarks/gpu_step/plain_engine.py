"""The plain loop's sampling: SGLang's own Engine, which sleeps during training."""

from __future__ import annotations

import contextlib
import gc
import os
import time
from collections.abc import Sequence
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any, NamedTuple

from benchmarks.common.learning.equal_steps import compute_score
from benchmarks.gpu_step.loads import Task

from torchtitan_rl_ft.models.platform import sglang_cpu, sglang_server
from torchtitan_rl_ft.models.platform.sglang_served_model import import_only_served_model

if TYPE_CHECKING:
    from torch import Tensor

MEMORY_FRACTION = 0.6
"""SGLang's default leaves no room for the trainer's state. On a GPU of 141 GB, the cache still
holds every load's whole batch."""

SLEEP_RETRIES = 500


class Sample(NamedTuple):
    prompt: list[int]
    response: list[int]
    logprobs: list[float]
    advantage: float


class Engine:
    """The constructor only imports SGLang. `start` takes the GPU."""

    def __init__(self, task: Task, arguments: Sequence[str]) -> None:
        self._task = task
        self._argv = [f"--model-path={task.model}", "--enable-memory-saver"]
        if task.on_gpu:
            self._argv += [f"--mem-fraction-static={MEMORY_FRACTION}", *arguments]
            import_only_served_model(self._argv)  # this shortens only the start
        else:  # SGLang does not run on a CPU without our patches
            self._argv += [*sglang_cpu.ARGUMENTS, *arguments]
            os.environ.update(sglang_cpu.ENVIRONMENT)
            sglang_cpu.begin_imports()
            sglang_cpu.finish_imports(self._argv)
            sglang_cpu._release_weights(keep=False)
            sglang_server.bind_stores_to_loopback()
        from sglang.srt.entrypoints import engine

        self._class = engine.Engine
        self._engine: Any = None

    def start(self) -> None:
        from sglang.srt.server_args import prepare_server_args

        self._engine = self._class(server_args=prepare_server_args(self._argv))
        gc.freeze()  # as in our processes, the collector skips the imported modules

    def generate(self, prompts: Sequence[list[dict[str, str]]], tokens: int) -> list[Sample]:
        """Sample a group of responses to each prompt, and compute GRPO's advantages."""
        tokenizer, size = (
            self._engine.tokenizer_manager.tokenizer,
            self._task.load.samples_per_prompt,
        )
        ids = tokenizer.apply_chat_template(
            list(prompts), add_generation_prompt=True, return_dict=False
        )
        outputs = self._engine.generate(
            input_ids=[list(prompt) for prompt in ids for _ in range(size)],
            sampling_params={"max_new_tokens": tokens, "temperature": 1.0},
            return_logprob=True,
        )
        samples = []
        for i, prompt in enumerate(ids):
            group = outputs[i * size : (i + 1) * size]
            rewards = [compute_score("", output["text"], "", {})["score"] for output in group]
            mean, spread = fmean(rewards), stdev(rewards) + 1e-4
            for output, reward in zip(group, rewards, strict=True):
                drawn = output["meta_info"]["output_token_logprobs"]
                logprobs, response = [t[0] for t in drawn], [t[1] for t in drawn]
                samples.append(Sample(prompt, response, logprobs, (reward - mean) / spread))
        return samples

    def sleep(self) -> None:
        """SGLang refuses this until its scheduler has dropped the requests that just ended."""
        for _ in range(SLEEP_RETRIES):
            with contextlib.suppress(RuntimeError):
                self._engine.release_memory_occupation()
                return
            time.sleep(0.002)
        self._engine.release_memory_occupation()

    def wake(self) -> None:
        import torch

        torch.cuda.empty_cache()
        self._engine.resume_memory_occupation()

    def reload(self, weights: list[tuple[str, Tensor]]) -> None:
        _require(*self._engine.begin_weight_update())
        _require(*self._engine.update_weights_from_tensor(weights))
        _require(*self._engine.end_weight_update())


def _require(success: bool, message: str) -> None:
    if not success:
        raise RuntimeError(f"SGLang refused the weights: {message}")
