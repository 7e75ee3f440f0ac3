"""The loss of a micro-batch, with logits for answer tokens only and one chunk at a time.

With a vocabulary of 151,936, the loss of a micro-batch of 9,216 tokens peaks at 3.1 GiB. That is
the peak of one chunk, so it does not grow with the micro-batch
(`python -m benchmarks.loss_memory`).
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch.distributed.tensor import DTensor

from torchtitan_rl_ft.config.planning.trainer_options import loss_chunk
from torchtitan_rl_ft.models.platform.compiling import never_unfused
from torchtitan_rl_ft.models.platform.copies import to_device
from torchtitan_rl_ft.models.platform.packed_attention import packed_mask
from torchtitan_rl_ft.models.platform.patching import patch
from torchtitan_rl_ft.models.wrapper import WrappedDecoder
from torchtitan_rl_ft.trainer.context_parallel.part import ContextPart, part_of
from torchtitan_rl_ft.trainer.losses.micro_batch import (
    SAMPLE_ENGINE_LOG_RATIO,
    SAMPLE_LOG_RATIO,
    WEIGHT,
    MicroBatch,
)
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.recorder import RecordingLoss
from torchtitan_rl_ft.trainer.titan import BaseLoss, ChunkedLossWrapper


def packed_loss(
    model: Any,
    loss: BaseLoss,
    micro_batch: MicroBatch,
    labels_BAC: torch.Tensor,
    chunk_tokens: int = 0,
) -> torch.Tensor:
    """Run the TorchTitan decoder `model` on `micro_batch`, on the device of the labels.

    The output layer's backward pass runs here, chunk by chunk; `backward()` of the result runs the
    rest. FSDP ranks may have different numbers of chunks: only the last one reduces gradients.

    Under context parallelism, the gradients are those of this rank's part of the micro-batch. The
    result's value, and all that `loss` records, are those of the whole micro-batch.
    """
    device, answers, part = labels_BAC.device, labels_BAC.shape[1], part_of(model)
    own_A, predictors_A = part.answers(micro_batch.predictors_A)
    limit = loss_chunk(
        micro_batch.input_BS.shape[1],
        part.degree,
        micro_batch.chunk_tokens,
        on_gpu=device.type != "cpu",
    )
    chunks = max(1, -(-len(own_A) // (chunk_tokens or limit)))
    # Chunks have one size. It is at least 2, because a compiled loss would specialize on 1. The
    # padding gets an added label of weight 0.
    padding = max(-len(own_A) % chunks, 2 - len(own_A))
    own_A = to_device(F.pad(own_A, (0, padding), value=answers), device)
    predictors_A = to_device(F.pad(predictors_A, (0, padding)), device)
    hidden_BAD = _select(_hidden_states(model, micro_batch, device), predictors_A)
    labels_BAC = F.pad(labels_BAC, (0, 0, 0, 1))

    def run_head(loss_fn: Any, hidden_BAD: torch.Tensor) -> torch.Tensor:
        partial: Any = _PartialLoss(loss_fn) if part.degree > 1 else None
        chunked = ChunkedLossWrapper(ChunkedLossWrapper.Config(num_chunks=chunks))
        chunked.loss_fn = partial or loss_fn
        chunked.set_lm_head(model.lm_head)
        own = chunked(hidden_BAD, labels_BAC.index_select(1, own_A))[0]
        return own - own.detach() + partial.complete(part, own_A, answers) if partial else own

    if isinstance(loss, PolicyLoss) and loss.needs_sample_ratios:
        # A sample can span chunks, so its ratio takes a pass of the output layer of its own.
        with loss.recorder.recording() as recorded:
            run_head(loss.recorder, hidden_BAD.detach())
        recorded_A2 = F.pad(torch.cat(recorded)[:answers], (0, 0, 0, 1))
        _fill_sample_ratios(loss, recorded_A2, labels_BAC[0], [*micro_batch.answer_lengths, 1])
    return run_head(loss, hidden_BAD)


class _PartialLoss:
    """Holds back the results of one rank's chunks, so that `loss` records whole micro-batches."""

    def __init__(self, loss: RecordingLoss) -> None:
        self._loss = loss
        self._chunks: list[tuple[torch.Tensor, ...]] = []

    def __call__(
        self, pred: torch.Tensor, labels: torch.Tensor, *_: Any
    ) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        value, stats, logprobs = self._loss.compute(pred, labels)
        self._chunks.append((value.detach(), stats, logprobs))
        return value, {}

    @torch.no_grad()
    def complete(self, part: ContextPart, own_A: torch.Tensor, answers: int) -> torch.Tensor:
        """Add the other ranks' results, and return the micro-batch's loss. `own_A` has the places
        of this rank's log-probs among the micro-batch's `answers`."""
        values, stats, own = (torch.stack(each) for each in zip(*self._chunks, strict=True))
        own = own.flatten(0, 2)  # a recorder has a further dimension
        logprobs_A = own.new_zeros(answers + 1, *own.shape[1:]).index_copy_(0, own_A, own)
        value, stats, logprobs_A = part.sum(values.sum(), stats.sum(0), logprobs_A)
        self._loss.keep(stats, logprobs_A[None, :answers])
        return value


def _fill_sample_ratios(
    loss: PolicyLoss, recorded_A2: torch.Tensor, labels_AC: torch.Tensor, lengths: list[int]
) -> None:
    """Write the samples' mean log-ratios that `loss` needs into the labels."""
    logprobs_A, log_mass_A = recorded_A2.unbind(-1)
    current, old, engine = loss.policies(logprobs_A, labels_AC, log_mass_A)
    if loss.objective.sequence_level:
        labels_AC[:, SAMPLE_LOG_RATIO] = _sample_means(current - old, labels_AC, lengths)
    if loss.config.max_sample_ratio > 0:
        before_updates = old if loss.config.decoupled else current
        means_A = _sample_means(before_updates - engine, labels_AC, lengths)
        labels_AC[:, SAMPLE_ENGINE_LOG_RATIO] = means_A


def _sample_means(
    log_ratios_A: torch.Tensor, labels_AC: torch.Tensor, lengths: list[int]
) -> torch.Tensor:
    """For each token, return the mean of `log_ratios_A` over the trained tokens of its sample. The
    log-ratios of untrained tokens must be 0."""
    trained_A = labels_AC[:, WEIGHT] > 0
    lengths_N = to_device(torch.tensor(lengths), labels_AC.device)
    # Unlike index_add on a GPU, this sums in a fixed order, so that a rerun gives the same bits.
    sums_N, counts_N = (
        torch.segment_reduce(values_A.double(), "sum", lengths=lengths_N, unsafe=True)
        for values_A in (log_ratios_A, trained_A)
    )
    means_N = (sums_N / counts_N.clamp(min=1)).float()
    return means_N.repeat_interleave(lengths_N, output_size=len(labels_AC))


def _hidden_states(model: Any, micro_batch: MicroBatch, device: torch.device) -> torch.Tensor:
    input_BS, positions_BS = (
        to_device(micro_batch.input_BS, device),
        to_device(micro_batch.positions_BS, device),
    )
    if isinstance(model, WrappedDecoder):
        mask = model.packing(micro_batch.ends_S, positions_BS[0], micro_batch.n_tokens)
    else:
        ends_S = to_device(micro_batch.ends_S, device)
        mask = packed_mask(model.config.first_attention.inner_attention, ends_S)
    own = part_of(model).tokens
    inputs = {"positions": own(positions_BS)}
    if micro_batch.features_BSD is not None:
        inputs["features"] = own(micro_batch.features_BSD)
    if micro_batch.rope_3S is not None:
        inputs["positions"] = own(to_device(micro_batch.rope_3S, device))[:, None]
    patch(model, "_skip_lm_head", True)
    try:
        with never_unfused():
            return model(own(input_BS), **inputs, attention_masks=mask)
    finally:
        patch(model, "_skip_lm_head", False)


def _select(hidden_BSD: torch.Tensor, index_A: torch.Tensor) -> torch.Tensor:
    """After the last norm, each rank has all its tokens under any SPMD backend."""
    if not isinstance(hidden_BSD, DTensor):
        return hidden_BSD.index_select(1, index_A)
    local_BAD = hidden_BSD.to_local().index_select(1, index_A)
    return DTensor.from_local(local_BAD, hidden_BSD.device_mesh, hidden_BSD.placements)
