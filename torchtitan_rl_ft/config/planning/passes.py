"""Estimates the memory that a trainer rank needs beyond its state, during a full micro-batch.

On a GPU, PyTorch's allocator has a pool for each stream, and each pool keeps its greatest size:

    the passes' stream     what all layers keep for the backward pass, and the larger of two peaks:
                           the loss with the output layer, or the backward pass of one layer
    FSDP's all-gathers     the buffers of two consecutive modules
    FSDP's reductions      the gradients, and the sums that are added to them
"""

from __future__ import annotations

import math
from dataclasses import replace

from torchtitan_rl_ft.config.derived.choices import choices_kind
from torchtitan_rl_ft.config.derived.experts import DEGREE as EXPERT_DEGREE
from torchtitan_rl_ft.config.derived.published import ITEM_BYTES
from torchtitan_rl_ft.config.planning.context_degrees import DEGREE as CONTEXT_DEGREE
from torchtitan_rl_ft.config.planning.model_sizes import image_tokens
from torchtitan_rl_ft.config.planning.trainer_options import (
    GPU_CHUNK_TOKENS,
    LOSS_CHUNK,
    compiles,
    compute_dtype,
    loss_chunk,
    recomputed_layers,
    stored_dtype,
)
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.titan_markers import LENGTH_MULTIPLE
from torchtitan_rl_ft.models.attention_size import Attention
from torchtitan_rl_ft.models.head_split import split_heads
from torchtitan_rl_ft.models.size import ModelSize

EXPERT_IMBALANCE = 2
"""With expert parallelism, the busiest rank is assumed to get this multiple of an even share."""

RECURRENT_MICRO_BATCHES = 2
"""A recurrent layer runs on up to this many times a micro-batch's tokens
(models/packed_layers.py)."""

GAPS = "fragmentation"
"""Freed tensors leave gaps in a pool, which add up to about the largest tensor of its peak."""

TIED_GAPS, UNTIED_GAPS = 1.2, 1.7
"""The multiples of that for a trained output layer, which are fitted to traces."""

FEATURE_CACHE = 256 << 20
"""For the images of a step's earlier micro-batches. A trainer always keeps the last one's."""

CPU_LOGIT_BYTES, CPU_ENTROPY_BYTES = 21, 8
"""For each logit of a chunk, as benchmarks/loss_memory.py measures it."""


class Passes:
    """The forward and backward passes of one rank. All results are in bytes."""

    def __init__(self, job: Resolved, model: ModelSize, *, on_gpu: bool) -> None:
        self._job, self._model, self._on_gpu = job, model, on_gpu
        self._size = ITEM_BYTES[compute_dtype(job, on_gpu=on_gpu)]
        self._stored = ITEM_BYTES[stored_dtype(job, on_gpu=on_gpu)]
        self._ranks = job.sections.fault_tolerance.ranks_per_group
        self._tensor = tensor = job.get("parallelism.tensor_parallel_degree")
        self._context, self._expert = job.get(CONTEXT_DEGREE), job.get(EXPERT_DEGREE)
        micro_batch = job.get("training.local_batch_size") * job.get("training.seq_len")
        if on_gpu:
            micro_batch += -micro_batch % LENGTH_MULTIPLE
        self._tokens = math.ceil(micro_batch / self._context)
        chunk = loss_chunk(micro_batch, self._context, job.get(LOSS_CHUNK), on_gpu=on_gpu)
        self._logits = min(self._tokens, chunk) * model.vocab_size
        self._recomputed = recomputed_layers(job, model.layers)
        # What Inductor saves is known for the loss, and for TorchTitan's dense layers.
        fuses = on_gpu and job.get("compile.backend") == "inductor"
        self._fused_loss = fuses and compiles(job, "loss") and tensor == 1
        self._fused = fuses and compiles(job, "model") and not (model.wrapped or model.experts)
        # The parameters that FSDP gathers for the output layer, and for one other layer.
        self._head = model.head // tensor
        self._layer = model.largest_layer(tensor, self._expert if self._expert > 1 else tensor)
        # FSDP has two records of TorchTitan's tied embedding (trainer/replica/shards.py).
        self._records = 1 + (model.tied_embeddings and not model.wrapped)
        # After an extra pass of the output layer for the samples' ratios, FSDP leaves that to the
        # micro-batch's end.
        rl = job.sections.rl
        self._reduces_head_last = rl.loss == "gspo" or rl.max_sample_ratio > 0
        # The labels hold an id and a probability for each choice, in up to three copies.
        choices = choices_kind(rl, job.sections.rollout)
        self._choices = 0 if choices is None else 3 * micro_batch * 8 * choices.most

    def on_cpu(self) -> dict[str, int]:
        """Peaks add up here, because the heap seldom shrinks."""
        model, size = self._model, self._size
        logit = CPU_LOGIT_BYTES + CPU_ENTROPY_BYTES * bool(self._job.sections.rl.entropy_coef)
        logit += 4 * model.soft_cap
        found = {
            "activations": self._tokens * (self._kept() + 2 * self.saved_by_layer())
            + self._choices,
            "loss": self._logits * logit + (0 if model.adapter else model.head * size),
        }
        if model.adapter:
            found["unsharded adapter"] = 8 * model.adapter
        if self._ranks > 1:
            gathered = model.outside_layers // self._tensor + 2 * self._layer
            found["unsharded layers"] = gathered * (2 * size + (0 if model.adapter else 4))
        return found

    def in_loss(self) -> dict[str, int]:
        """The peak of the passes' stream during the last chunk of the loss."""
        job, model, size = self._job, self._model, self._size
        # The logits, their log-softmax, and the gradients of both, in float32.
        copies = 6 if job.sections.rl.entropy_coef else 4 + (job.sections.rollout.temperature != 1)
        if self._fused_loss:  # the logits, and their gradient in both precisions
            copies = 2.5 + bool(self._choices)  # the choices' gradients are scattered into another
        copies += model.soft_cap  # it keeps the result of its tanh
        logits = 4 * self._logits
        loss = int(copies * logits) + (self._tensor > 1) * logits // self._tensor
        gathered = self._gathered(self._records * self._head)
        # Larger chunks leave no larger gaps in traces, and Inductor reuses its buffers.
        freed = 0 if self._fused_loss else min(logits, 4 * GPU_CHUNK_TOKENS * model.vocab_size)
        gaps = max(freed, size * self._head * self._has_fsdp())
        if not model.adapter:  # the chunks' gradients add up in float32, and FSDP copies the sum
            gradient = (size * self._records if self._reduces_head_last else 4) * self._head
            loss = gradient + max(loss, logits + gradient)
            gaps = int(
                (TIED_GAPS if model.tied_embeddings else UNTIED_GAPS) * max(freed, 4 * self._head)
            )
        if job.get("parallelism.spmd_backend") != "spmd_types":
            gathered += 4 * self._head  # models/float32_head.py casts a DTensor
        hidden = (2 * size + 4) * model.dim  # before and after the last norm, and the gradient
        activations = self._tokens * (self._kept() + hidden) + self._choices
        return {"activations": activations, "loss": loss, "unsharded layers": gathered, GAPS: gaps}

    def in_layer(self) -> dict[str, int]:
        """The peak of the passes' stream during the backward pass of one of the last layers."""
        model, size = self._model, self._size
        # Two gradients of the MLP's hidden values, or three of the experts' float32 results.
        count, largest = 2, size * model.hidden_dim
        if model.experts:
            count, largest = 3, 4 * model.experts.active * model.dim
        working = count * largest // self._tensor
        mode = self._job.get("activation_checkpoint.mode")
        if mode != "none" and (mode != "full" or self._recomputed == model.layers):
            working += self.saved_by_layer()
        head = self._head * (model.tied_embeddings or self._reduces_head_last)
        gathered = self._gathered(self._layer + self._records * head)
        gradients = size * self._layer
        if model.experts:  # theirs arise only when two of the three are freed
            gradients = max(0, gradients - 2 * self._tokens * largest // self._tensor)
        if model.adapter:  # its gradients are joined, cast and scaled
            gathered += (size + 4) * model.adapter
        elif self._reduces_head_last:
            gathered += gradients + size * head + 4 * self._layer
        else:  # FSDP still holds what it reduced before. A recurrent layer is never the last.
            before = self._layer if model.recurrence.layers else max(self._layer, head)
            gathered += gradients + 4 * before
        # A recurrent layer's tensors are small and many. A twelfth of them is fitted to traces.
        return {
            "activations": self._tokens * (self._kept() + working),
            "unsharded layers": gathered,
            GAPS: self._tokens * max(largest, self._recurrence() // 12),
        }

    def for_images(self) -> tuple[dict[str, int], dict[str, int]]:
        """What a rank holds throughout, and its peak while it encodes an image, before a pass."""
        model, keys = self._model, self._job.sections
        if not (model.tower and (tokens := image_tokens(self._job, model))):
            return {}, {}
        towers = 1 + bool(keys.rl.kl_coef and keys.rl.kl_reference)
        token = self._size * (model.dim + model.tower.deepstack_dim)
        cache = min(FEATURE_CACHE, keys.rl.groups_per_step * keys.rollout.max_prompt_tokens * token)
        held = {
            "vision tower": towers * self._size * model.tower.parameters,
            "image features": towers * (cache + self._tokens * self._context * token),
        }
        return held, {"image": model.tower.activation_bytes(tokens, self._size)}

    def fsdp_buffers(self, models: int) -> int:
        """The pools of FSDP's streams, without the gradients. Each of `models` has its own."""
        model, layer = self._model, self._layer
        replicas = self._job.get("parallelism.data_parallel_replicate_degree")
        shards, total = max(1, self._ranks // replicas // self._tensor), 0
        if shards > 1:
            largest = max(self._records * self._head, layer)
            cast = largest // shards * (self._stored != self._size)
            before = layer * (2 if largest == layer else 1)  # buffers of one size leave a gap
            if model.tied_embeddings:  # these come first, so a layer reuses the room of their cast
                before = max(0, before - cast)
            if self._reduces_head_last:  # and gathers it again
                before = max(before, self._records * self._head)
            total += models * self._size * (largest + cast + before)
        if not model.adapter:
            # A tied weight is reduced twice. A single shard is copied, and a narrow one cast.
            at_once = self._records if self._reduces_head_last else 1
            sums = model.tied_embeddings + at_once * (1 + (shards == 1) + (self._stored < 4))
            total += 4 * sums * max(self._head, model.largest_layer() // self._tensor) // shards
        return total

    def _gathered(self, parameters: int) -> int:
        """The copies in the passes' dtype while `parameters` are in use."""
        job, model = self._job, self._model
        if job.get("parallelism.fsdp_reshard_after_forward") == "never":
            parameters = 2 * self._head + model.layers * self._layer
        return self._size * (parameters * self._has_fsdp() + model.adapter)

    def _has_fsdp(self) -> bool:
        """As trainer/rl_trainer.py decides it for a GPU."""
        as_stored = self._stored == self._size and not self._job.get("training.enable_cpu_offload")
        plain = self._job.get("parallelism.spmd_backend") == "spmd_types"
        return not (self._model.adapter and self._ranks == 1 and as_stored and plain)

    # For each token ---------------------------------------------------------------------

    def _kept(self) -> int:
        """What all layers keep from the forward pass."""
        job, model = self._job, self._model
        mode, recurrent = job.get("activation_checkpoint.mode"), model.recurrence.layers
        if mode == "selective":
            return self._selected() + recurrent * self._recurrence() * 3 // 8
        whole = model.layers * self._norms() + recurrent * self._recurrence()
        whole += sum(layers * each for layers, each in self._mlps())
        whole += sum(kind.layers * self._attention(kind) for kind in model.attention)
        if mode == "memory_budget":
            return int(whole * job.get("activation_checkpoint.memory_budget"))
        inputs = self._recomputed * self._size * model.dim // self._tensor
        return inputs + min(whole, (model.layers - self._recomputed) * self.saved_by_layer())

    def _selected(self) -> int:
        """Each layer's input, its attention's output, and every second matrix product."""
        model, kinds = self._model, self._model.attention
        kinds[0] = replace(kinds[0], layers=kinds[0].layers + model.recurrence.layers)
        products = sum(kind.layers * (kind.q_dim + kind.kv_dim) for kind in kinds)
        latent = model.latent
        if latent and latent.query_rank:  # those that expand it fall between
            products = model.layers * (latent.query_rank + latent.cached + model.dim)
        experts = model.experts
        if experts:
            shared = experts.shared_width + model.dim * bool(experts.shared_width)
            products += model.expert_layers * shared
            products += experts.dense_layers * (experts.dense_width + model.dim)
        else:
            products += model.layers * (model.hidden_dim + model.dim * self._tensor)
        products *= 2 if model.adapter else 1
        outputs = sum(kind.layers * (model.dim + kind.q_dim) for kind in kinds)
        return self._size * (outputs + products) // self._tensor

    def saved_by_layer(self) -> int:
        """What the largest layer needs for its backward pass."""
        attention = max(self._recurrence(), *map(self._attention, self._model.attention))
        return self._norms() + attention + max(each for _, each in self._mlps())

    def _mlps(self) -> list[tuple[int, int]]:
        """The number of layers with each kind of MLP, and what one of them keeps."""
        model, size, tensor = self._model, self._size, self._tensor
        experts = model.experts
        if not experts:
            kept = 3 if self._fused else 4  # Inductor recomputes the activation function
            return [(model.layers, size * kept * model.hidden_dim // tensor)]
        # A copy of the token goes to each expert, and returns in float32.
        load = EXPERT_IMBALANCE if self._expert > 1 else 1
        copy = load * size * (4 * model.hidden_dim + model.dim) + 4 * model.dim
        routed = experts.active * copy + size * 4 * experts.shared_width
        dense = size * 4 * experts.dense_width if experts.dense_layers else 0
        return [(model.expert_layers, routed // tensor), (experts.dense_layers, dense // tensor)]

    def _norms(self) -> int:
        """The input of each norm. A CPU also keeps the normalized values, and transformers keeps
        both in float32, or only the input if the norm's weight is frozen. Every rank has the
        outputs that attention and the MLP take."""
        model, size = self._model, self._size
        each = size if self._on_gpu else 2 * size
        if model.wrapped:
            each = 4 if model.adapter else 8
        return model.norms * model.dim * each // self._tensor + 2 * size * model.dim

    def _attention(self, kind: Attention) -> int:
        model, size = self._model, self._size
        # Queries, keys, values and the output, and the inputs of their norms or a CPU's copies.
        heads = kind.q_dim + kind.kv_dim
        split = size * (2 + model.qk_norm if self._on_gpu else 4) * heads
        latent = model.latent
        if latent:  # the values are a view of what also has the keys
            split += size * (model.latent_expansion + 2 * latent.value_dim - heads)
            split += (8 + size) * (latent.rank + latent.query_rank)
        elif model.wrapped and model.experts and not model.head_norms:
            split += size * kind.q_dim  # transformers copies the output into another order
        elif model.wrapped:  # its norms are in float32; a dense model may have none
            split += 8 * heads
        return (split + size * self._exchanged(kind)) // self._tensor + model.rotary_bytes

    def _recurrence(self) -> int:
        return RECURRENT_MICRO_BATCHES * self._model.recurrence.activation_bytes(self._size)

    def _exchanged(self, kind: Attention) -> int:
        """The values that context parallelism adds: a second copy of the attention's output, and
        the heads that make the split even."""
        model, tensor, degree = self._model, self._tensor, self._context
        if degree == 1:
            return 0
        heads, kv_heads = (max(1, n // tensor) for n in (model.heads, kind.kv_heads))
        own = split_heads(heads, kv_heads, degree)
        added = degree * (own.heads + own.kv_heads) - heads - kv_heads
        return kind.q_dim + 2 * added * tensor * kind.q_dim // model.heads
