"""Plug-ins of a job whose tiny model learns long answers from samples of the maximum age."""

from __future__ import annotations

import functools
import os
import time
from itertools import pairwise
from typing import TYPE_CHECKING

from torchtitan_rl_ft import Prompt, Response, TokenInputs
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.run_folder import RUN_ENV
from torchtitan_rl_ft.config.resolve import Resolved

if TYPE_CHECKING:
    import torch

TOKENS = 24


def counting(prompt: Prompt, response: Response) -> float:
    """The share of a full-length answer in which each digit follows its predecessor, as in 8901."""
    return sum(a + b in "01234567890" for a, b in pairwise(response.text)) / (TOKENS - 1)


def late_grpo(tokens: TokenInputs) -> torch.Tensor:
    """The default loss, in a trainer that is slower than its engines on any machine."""
    from torchtitan_rl_ft.trainer.losses.objectives import grpo

    wait_for_rollout()
    return grpo(tokens)


def wait_for_rollout() -> None:
    """In a trainer, wait until rollout is as many steps ahead as the job allows."""
    while RUN_ENV in os.environ and _progress().rollout_can_advance():
        time.sleep(0.02)


class _Progress:
    def __init__(self) -> None:
        self._job = Resolved.read(os.environ[RUN_ENV])
        self._events = JsonlTail(self._job.run_folder.events)
        self._steps = {Kind.SEAL: 0, Kind.COMMIT: 0}

    def rollout_can_advance(self) -> bool:
        """False before the first batch, when the job only tries the loss."""
        for event in self._events:
            if event["kind"] in self._steps:
                self._steps[event["kind"]] = event["step"]
        furthest = self._steps[Kind.COMMIT] + 1 + self._job.get("rl.max_policy_age")
        return 0 < self._steps[Kind.SEAL] < min(furthest, self._job.get("training.steps"))


_progress = functools.cache(_Progress)
