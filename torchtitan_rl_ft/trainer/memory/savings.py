"""Makes a rank's passes smaller after one has run out of memory.

    the row had several samples     halve the micro-batch; a group of one rank repeats the pass
    it had one                      turn on full activation checkpointing, in a new process
    that was on                     nothing is left

Neither change alters the gradient, beyond the order of its sums. So groups need not agree on them:
a running group keeps its own, and a new one takes over those of all others.
"""

from __future__ import annotations

import dataclasses
import gc
import logging
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, TypeVar

import torch

from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.planning.memory_changes import MemoryChanges
from torchtitan_rl_ft.trainer.errors import PassTooLarge
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.rows import MicroBatch
from torchtitan_rl_ft.trainer.memory import advice, alarm
from torchtitan_rl_ft.trainer.titan import FullAC

logger = logging.getLogger(__name__)

T = TypeVar("T")

KEYS = (
    "activation_checkpoint.mode",
    "activation_checkpoint.memory_budget",
    "fault_tolerance.ranks_per_group",
    "rollout.placement",
    "training.enable_cpu_offload",
    "training.local_batch_size",
    "training.mixed_precision_param",
    "training.seq_len",
)
"""A run forgets its savings when one of these changes, or its parallelism, or its devices."""


@dataclass(frozen=True)
class Savings:
    micro_batch_tokens: int = 0  # 0: as configured
    full_checkpointing: bool = False

    @classmethod
    def of_all(cls, each: Iterable[Savings]) -> Savings:
        each = list(each)
        tokens = min(filter(None, (s.micro_batch_tokens for s in each)), default=0)
        return cls(tokens, any(s.full_checkpointing for s in each))

    def __str__(self) -> str:
        size = f"micro-batches of at most {self.micro_batch_tokens} tokens (or one sample)"
        parts = [size] if self.micro_batch_tokens else []
        return " and ".join(parts + ["full activation checkpointing"] * self.full_checkpointing)


class MemorySaver:
    def __init__(self, job: Resolved, abandon_pass: Callable[[], None]) -> None:
        """`abandon_pass` drops all that an unfinished pass has left in the model and the loss."""
        self._job, self._abandon_pass = job, abandon_pass
        conditions = _device(), job.values["parallelism"], [job.get(key) for key in KEYS]
        self._changes = MemoryChanges(job.run_folder, Savings, conditions)
        self._checkpoints = False  # the model is built with full activation checkpointing

    def applied_to(self, config: Any) -> Any:
        """The trainer's config from which to build the model."""
        if Savings.of_all(self._changes.read()).full_checkpointing:
            config = dataclasses.replace(config, activation_checkpoint=FullAC.Config())
        self._checkpoints = isinstance(config.activation_checkpoint, FullAC.Config)
        return config

    def catch_up(self, batcher: MicroBatcher, link: GroupLink) -> None:
        """Take over the run's savings. Collective. Raises PassTooLarge if the model was built
        before the run turned on checkpointing, as that of a standby may be."""
        savings = Savings.of_all(link.gather(Savings.of_all(self._changes.read())))
        batcher.limit = savings.micro_batch_tokens
        cause = f"trainers use {savings}, because they ran out of memory earlier in this run"
        if savings.full_checkpointing and not link.all_agree(self._checkpoints):
            self._store(savings)  # this rank's device may be of another kind
            link.gather(None)
            raise PassTooLarge(cause, adapted=True)
        if savings != Savings() and link.is_leader:
            advice.warn(
                self._job, f"{cause}; remove {self._changes.folder} to undo it", shared=True
            )

    def run(self, row: MicroBatch, batcher: MicroBatcher, compute: Callable[[], T]) -> T:
        """Run a pass over `row`. Raises PassTooLarge, after dropping all gradients."""
        try:
            return compute()
        except (RuntimeError, MemoryError) as e:
            if not advice.lacks_memory(e):
                raise
            logger.exception("a micro-batch of %d tokens does not fit", row.n_tokens)
            on_host = isinstance(e, MemoryError) or "DefaultCPUAllocator" in str(e)
        # Outside the handler, whose traceback holds the activations.
        self._abandon_pass()
        gc.collect()
        error = self._adapt(row, batcher, "host" if on_host else "GPU")
        if alarm.sound():
            advice.warn(self._job, str(error))
        raise error

    def _adapt(self, row: MicroBatch, batcher: MicroBatcher, memory: str) -> PassTooLarge:
        what = f"{advice.rank_name()} ran out of {memory} memory"
        tokens = row.n_tokens or row.input_BS.shape[1]
        if half := batcher.half_of(row):
            batcher.limit = self._store(Savings(half)).micro_batch_tokens
            change = (
                f"with {len(row.samples)} samples of {tokens} tokens in all: halving the "
                f"micro-batch to at most {batcher.limit} tokens, below training.local_batch_size"
            )
            return PassTooLarge(f"{what} {change}", adapted=True, can_repeat=alarm.is_alone())
        what += f" with one sample of {tokens} tokens"
        if not self._checkpoints:
            self._store(Savings(full_checkpointing=True))
            change = "turning on full activation checkpointing (activation_checkpoint.mode)"
            return PassTooLarge(f"{what}: {change}", adapted=True)
        remedy = advice.remedy(self._job, adapted=True)
        remedy += "; or lower data.max_image_pixels in a new run" * bool(row.images)
        return PassTooLarge(f"{what} and full activation checkpointing: {remedy}")

    def _store(self, more: Savings) -> Savings:
        savings = Savings.of_all([*self._changes.read(), more])
        self._changes.write(advice.rank_name(), savings)
        return savings


def _device() -> str:
    if not torch.cuda.is_available():
        return "cpu"
    gpu = torch.cuda.get_device_properties(int(os.environ.get("LOCAL_RANK", "0")))
    return f"{gpu.name} with {round(gpu.total_memory / 2**30)} GiB"
