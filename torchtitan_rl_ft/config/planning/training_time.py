"""Estimates how long the replica groups take to train on a batch.

A rank computes, and waits for the activations that it exchanges with others. Meanwhile FSDP gathers
the next layer's weights and reduces the last one's gradients, for every micro-batch, and Python
launches the next kernels. The slowest of the three sets the time.
"""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.experts import DEGREE as EXPERT_DEGREE
from torchtitan_rl_ft.config.derived.published import ITEM_BYTES
from torchtitan_rl_ft.config.planning.context_degrees import DEGREE as CONTEXT_DEGREE
from torchtitan_rl_ft.config.planning.engine_options import FILL
from torchtitan_rl_ft.config.planning.job_plan import RoleSet
from torchtitan_rl_ft.config.planning.memory import state_copy
from torchtitan_rl_ft.config.planning.rates import (
    BYTES_PER_S,
    FLOPS,
    HOST_BYTES_PER_S,
    LAYER_LAUNCH_S,
    WAKE_S,
    Ranks,
)
from torchtitan_rl_ft.config.planning.trainer_options import (
    LOSS_CHUNK,
    compute_dtype,
    loss_chunk,
    recomputed_layers,
)
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.platform import fla_package
from torchtitan_rl_ft.models.size import Dimensions, ModelSize

UNFUSED_RECURRENCE_BYTES = 320
"""What a recurrent layer moves in one pass without flash-linear-attention, for each element of a
token's keys and values. A fit to the operators of Qwen3.5-4B on meta tensors."""

CHUNK_BYTES, MICRO_BATCH_BYTES = 12, 32
"""What a GPU moves for each weight to add a gradient to a sum in float32, and for a micro-batch,
in which FSDP also casts the weight and copies the gradient twice."""


def attention_flops(model: Dimensions, length: float) -> float:
    """For one token of a sample of this length, which attends to half of it on average."""
    flops = 0.0
    for kind in model.attention:
        value_dim = model.latent.value_dim if model.latent else kind.q_dim
        flops += 2 * kind.layers * (kind.q_dim + value_dim) * kind.attended(length / 2)
    return flops


class TrainingTime:
    """`trainers` have `per_node` ranks on each of their nodes. All times are those of a batch."""

    def __init__(self, job: Resolved, model: ModelSize, trainers: RoleSet, per_node: int) -> None:
        rl, rollout = job.sections.rl, job.sections.rollout
        self._job, self._model, self._ranks, self._per_node = job, model, trainers.ranks, per_node
        self._tensor = job.get("parallelism.tensor_parallel_degree")
        self._context, self._expert = job.get(CONTEXT_DEGREE), job.get(EXPERT_DEGREE)
        self._size = ITEM_BYTES[compute_dtype(job, on_gpu=True)]
        self._length = FILL * (rollout.max_prompt_tokens + rollout.max_response_tokens)
        samples = rl.groups_per_step * rl.samples_per_prompt
        self._tokens = samples * self._length / trainers.total_ranks  # of each rank
        # With the reference model's pass, and that for the old log-probs of the later updates.
        self._forwards = 2 + (rl.kl_coef > 0) - 1 / rl.updates_per_batch
        self._recomputes = recomputed_layers(job, model.layers) / model.layers
        micro_batch = job.get("training.local_batch_size") * job.get("training.seq_len")
        full = max(self._length, micro_batch - self._length / 2)  # the next sample would not fit
        self._micro_batches = max(
            rl.updates_per_batch, self._tokens * self._tensor * self._context / full
        )
        self._chunk = loss_chunk(micro_batch, self._context, job.get(LOSS_CHUNK), on_gpu=True)

    @property
    def total_s(self) -> float:
        return max(self.compute_s + self.sums_s + self.exchange_s, self.fsdp_s, self.launch_s)

    @property
    def launch_s(self) -> float:
        passes = self._forwards + self._recomputes + 2
        return self._micro_batches * passes * self._model.layers * LAYER_LAUNCH_S

    @property
    def sums_s(self) -> float:
        """Each micro-batch adds to the gradients, and each chunk of the loss to the output
        layer's."""
        model = self._model
        moved = (
            self._micro_batches
            * MICRO_BATCH_BYTES
            * (model.adapter or model.parameters / self._ranks)
        )
        moved += 0 if model.adapter else self._tokens / self._chunk * CHUNK_BYTES * model.head
        return moved / BYTES_PER_S

    @property
    def hand_over_s(self) -> float:
        """What a trainer and an engine add to a step by taking turns at their GPU's memory. The
        state leaves and returns, and LoRA's frozen weights only return."""
        job, model = self._job, self._model
        if not job.sections.rollout.takes_turns:
            return 0.0
        frozen = self._size * model.parameters / self._ranks if model.adapter else 0
        return WAKE_S + (2 * state_copy(job, model) + frozen) / HOST_BYTES_PER_S

    @property
    def compute_s(self) -> float:
        """A backward pass costs as much as two forward passes. For frozen weights it costs one."""
        model, r = self._model, self._model.recurrence
        unfused = 0 if fla_package.installed() else r.layers * r.heads * (r.key_dim + r.value_dim)
        weights_s = 2 * model.used_by(1) / FLOPS + unfused * UNFUSED_RECURRENCE_BYTES / BYTES_PER_S
        attention_s = attention_flops(model, self._length) / FLOPS
        passes = self._forwards + self._recomputes + 2
        return self._tokens * ((passes - bool(model.adapter)) * weights_s + passes * attention_s)

    @property
    def exchange_s(self) -> float:
        """The activations that change ranks in each pass, there and back."""
        model, tensor, per_node = self._model, self._tensor, self._per_node
        heads = Ranks(self._context, per_node, tensor).scattered_byte_s
        layer_s = (model.q_dim + model.kv_dim) * heads
        layer_s += 2 * tensor * model.dim * Ranks(tensor, per_node).byte_s
        if model.experts:
            copies = model.experts.active * model.dim * model.expert_layers / model.layers
            layer_s += copies * Ranks(self._expert, per_node).scattered_byte_s
        passes = self._forwards + self._recomputes + 1
        return self._tokens * passes * model.layers * 2 * self._size * layer_s

    @property
    def fsdp_s(self) -> float:
        job, model, tensor = self._job, self._model, self._tensor
        shards = self._ranks // job.get("parallelism.data_parallel_replicate_degree")
        experts = model.in_experts if self._expert > 1 else 0
        parts = (model.parameters - experts, tensor), (experts, self._expert)
        byte_s = sum(
            parameters / degree * Ranks(max(1, shards // degree), self._per_node, degree).byte_s
            for parameters, degree in parts
        )
        gathers = self._forwards + (job.get("parallelism.fsdp_reshard_after_forward") != "never")
        reduced = 0 if model.adapter else ITEM_BYTES[job.get("training.mixed_precision_reduce")]
        return self._micro_batches * (gathers * self._size + reduced) * byte_s
