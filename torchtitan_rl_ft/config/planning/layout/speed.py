"""Spends the memory that a layout leaves on the speed of its trainers.

A layout is chosen with the settings that need least memory. For each size of a micro-batch, with
and without a colocated engine that stays on the GPU, the rest goes first to layers that keep their
activations, and then to the chunks of the loss. The fastest of these wins.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from torchtitan_rl_ft.config.loading.automatic import data_parallel_parts
from torchtitan_rl_ft.config.planning.context_degrees import DEGREE as CONTEXT_DEGREE
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.layout.choices import MICRO_BATCH, OFFLOAD, assign, is_open
from torchtitan_rl_ft.config.planning.trainer_options import (
    CHUNK_PARTS,
    LOSS_CHUNK,
    SKIP_LAYERS,
)
from torchtitan_rl_ft.config.planning.training_time import TrainingTime
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import ModelSize

MICRO_BATCH_TOKENS = 32768
"""Enough to keep a GPU busy with a small model."""

LOSS_CHUNKS = (2048, 4096, 8192)

MOST_LOGITS = 2**31 - 1
"""A larger chunk would be compiled once more, with 64-bit indices."""


@dataclass(frozen=True)
class Speed:
    """The settings for one layout, whose roles are `plan`."""

    model: ModelSize
    plan: JobPlan
    node_gpus: int
    has_room: Callable[[Resolved], bool]
    """Whether a trainer fits with memory to spare."""

    def fastest(self, job: Resolved, *, engines_may_stay: bool) -> Resolved:
        """`job` has the settings that need least memory."""
        starts = [job]
        if engines_may_stay and self.plan.colocated and is_open(job, OFFLOAD):
            starts += filter(self.has_room, [assign(job, {OFFLOAD: False})])
        options = [self._filled(sized) for start in starts for sized in self.micro_batches(start)]
        return min(reversed(options), key=self._seconds)

    def micro_batches(self, job: Resolved) -> Iterator[Resolved]:
        """`job`, and then the job with each larger micro-batch that has room and can be filled."""
        yield job
        # A larger micro-batch would take the memory that context parallelism is meant to save.
        if job.get(CONTEXT_DEGREE) > 1:
            return
        rl = job.sections.rl
        samples = rl.groups_per_step * rl.samples_per_prompt / rl.updates_per_batch
        share = math.ceil(samples / batch_parts(job, self.plan))
        most = min(share, MICRO_BATCH_TOKENS // job.get("training.seq_len"))
        for power in range(1, most.bit_length() * is_open(job, MICRO_BATCH)):
            if not self.has_room(job := assign(job, {MICRO_BATCH: 2**power})):
                return
            yield job

    def _filled(self, job: Resolved) -> Resolved:
        job = self._raised(job, SKIP_LAYERS, range(1, self.model.layers + 1))
        micro_batch = job.get(MICRO_BATCH) * job.get("training.seq_len")
        most = min(micro_batch // CHUNK_PARTS, MOST_LOGITS // self.model.vocab_size)
        return self._raised(job, LOSS_CHUNK, [n for n in LOSS_CHUNKS if n <= most])

    def _raised(self, job: Resolved, key: str, values: Sequence[Any]) -> Resolved:
        """The job with the highest of `values` that has room, if any has."""
        if not (values and is_open(job, key)):
            return job
        if self.has_room(highest := assign(job, {key: values[-1]})):
            return highest
        count = bisect.bisect(values, False, key=lambda n: not self.has_room(assign(job, {key: n})))
        return assign(job, {key: values[count - 1]}) if count else job

    def _seconds(self, job: Resolved) -> float:
        trainers = self.plan.trainers
        time = TrainingTime(job, self.model, trainers, min(trainers.ranks_per_node, self.node_gpus))
        return time.total_s + time.hand_over_s


def batch_parts(job: Resolved, plan: JobPlan) -> int:
    return data_parallel_parts(plan.trainers.count, plan.trainers.ranks, job.values["parallelism"])
