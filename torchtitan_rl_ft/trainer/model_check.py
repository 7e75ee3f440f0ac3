"""Refuses, before the first step, a model that trainer and engines do not compute alike.

The first batch was sampled from the weights that the trainer holds, in every mode. So two kinds of
log-probs must agree up to rounding: a micro-batch's with those of its samples alone, and the
trainer's with the engines'. All ranks compute the same micro-batches, which keeps them in lockstep.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch

from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.specimens import Origins
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.trainer.errors import until_it_fits
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_micro_batches
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.model import Model
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger
from torchtitan_rl_ft.trainer.step.phases import PhaseClock

if TYPE_CHECKING:
    from torchtitan_rl_ft.trainer.config import TrainerConfig

logger = logging.getLogger(__name__)

TOLERANCES = {"float32": 1e-3, "float16": 0.05, "bfloat16": 0.2, "quantized": 1.0}
"""The mean difference of log-probs at temperature 1 that each precision explains."""

ENGINE_SAMPLES = 4
PIECE_TOKENS = 1024


def build(
    config: TrainerConfig, model: Model, phases: PhaseClock, temperature: float
) -> ModelCheck:
    """Its passes may leave gradients, which the caller must discard."""
    on_cpu = model.device.type == "cpu"

    def forward(micro_batch: MicroBatch, recorder: PolicyLoss) -> None:
        phases.enter(phases.phase)  # reports progress
        # A compiled model would compile again for a pass without gradients.
        with torch.set_grad_enabled(config.compile.enable or not on_cpu):
            model.run_micro_batch(micro_batch, recorder)

    return ModelCheck(
        forward=forward,
        batcher=model.batcher,
        precision=trainer_precision(config, model),
        temperature=temperature,
        tolerance=config.recovery.logprob_tolerance,
    )


def check_model(
    config: TrainerConfig,
    model: Model,
    ledger: GroupLedger,
    engine_dtype: Callable[[], str | None],
    batch: SealedBatch,
) -> None:
    """Collective over the group. Raises ModelConfigError."""
    link, engines = ledger.link, None
    # A dump or a replayed batch may come from other weights or settings.
    replayed = link.ask(lambda: ledger.client.status()["rewinds"] > 0)
    if not replayed and not config.rollout.load_debug_rollout_data:
        engines = engine_precision(config.rollout, engine_dtype())
    ledger.phases.enter("forward_backward")
    check = build(config, model, ledger.phases, config.loss.temperature)
    found = check.problem(batch, engines)
    if engines is not None and link.broadcast(found):
        origins = link.ask(lambda: ledger.client.origins(batch.batch_id))
        head = link.ask(lambda: ledger.client.status()["head"])
        # Faster groups may have had the batch dropped for its engine already.
        is_over = head is None or head["batch_id"] != batch.batch_id
        if is_over or check.may_blame_an_engine(batch, engines, origins):
            found = check.problem(batch, None)
    model.discard()
    problem = link.broadcast(found)
    if problem:
        raise ModelConfigError(
            f"{problem}. Correct that and use a new job.dump_folder, or raise "
            "recovery.logprob_tolerance to train anyway"
        )


@dataclass(frozen=True, kw_only=True)
class ModelCheck:
    forward: Callable[[MicroBatch, PolicyLoss], object]
    batcher: MicroBatcher
    precision: str
    temperature: float = 1.0
    tolerance: float = 0.0  # 0: by precision

    def problem(self, batch: SealedBatch, engines: str | None) -> str | None:
        """`engines` is their precision, or None to leave them out."""
        samples = _longest_trained(batch)
        if not len(samples):
            return None
        pieces = _pieces(batch, samples, min(PIECE_TOKENS, self.batcher.seq_len // 3))
        packed = self.logprobs(pieces, np.arange(3))
        alone = np.sum([self.logprobs(pieces, np.array([i])) for i in range(3)], axis=0)
        gaps = (packed - alone)[pieces.arrays["loss_mask"] > 0]
        found = self._excess("a micro-batch and its separate samples", gaps, self.precision)
        if found:
            return f"{found}. A layer ignores the attention mask or the positions, or is random"
        return self._engine_problem(batch, samples, engines) if engines else None

    def may_blame_an_engine(self, batch: SealedBatch, engines: str, origins: Origins) -> bool:
        """Whether the model may be right, because another engine agrees or has not been heard.
        The step's own check then finds the wrong one."""
        if origins.excused_gap is None:
            return False
        ids, by_source = batch.arrays["group_ids"].tolist(), {}
        for span in origins.spans:
            by_source.setdefault(span.source, []).append(ids.index(span.group_id) + span.sample)
        longest = filter(len, (_longest_trained(batch, among) for among in by_source.values()))
        problems = [self._engine_problem(batch, samples, engines) for samples in longest]
        return len(problems) < 2 or not all(problems)

    def _engine_problem(self, batch: SealedBatch, samples: np.ndarray, engines: str) -> str | None:
        offsets, weights = batch.arrays["sample_offsets"], batch.arrays["weights"]
        tokens = np.concatenate([np.arange(offsets[i], offsets[i + 1]) for i in samples])
        tokens = tokens[weights[tokens] > 0]
        gaps = self.logprobs(batch, samples)[tokens] - batch.arrays["logprobs"][tokens]
        found = self._excess("the trainer and the engines", gaps, self.precision, engines)
        if found:
            return f"{found}. Likely causes are rollout.engine_args and the model's config.json"
        return None

    def logprobs(self, batch: SealedBatch, samples: np.ndarray) -> np.ndarray:
        """[T], 0 outside the trained tokens of `samples`."""
        return until_it_fits(lambda: self._logprobs(batch, samples))

    def _logprobs(self, batch: SealedBatch, samples: np.ndarray) -> np.ndarray:
        recorder = PolicyLoss(PolicyLoss.Config(temperature=self.temperature, record=True))
        logprobs, lengths = np.zeros(batch.n_tokens, np.float32), batch.lengths()
        for branches in plan_micro_batches(
            batch, samples, self.batcher.limited(self.batcher.seq_len)
        ):
            size = sum(int(lengths[sample]) - 1 - shared for sample, shared in branches)
            micro_batch = pack(batch, branches, self.batcher.padded_length(size))
            self.forward(micro_batch, recorder)
            micro_batch.scatter(batch, recorder.take_logprobs(), logprobs)
        return logprobs

    def _excess(self, sides: str, gaps: np.ndarray, *precisions: str) -> str | None:
        """Non-finite values pass: they are for the numeric guards."""
        gap = float(np.abs(gaps).mean())
        limit = logprob_limit(precisions, self.temperature, self.tolerance)
        text = f"log-probs of {sides} differ by {gap:.2g} on average (limit {limit:.2g})"
        logger.info("Model check: %s", text)
        return text if gap > limit else None


def logprob_limit(precisions: Iterable[str], temperature: float, tolerance: float) -> float:
    """The user's `tolerance`, or else the mean difference that the coarsest precision explains."""
    return tolerance or max(TOLERANCES[p] for p in precisions) / min(1.0, temperature or 1.0)


def trainer_precision(config: TrainerConfig, model: Model) -> str:
    """GPU kernels may multiply float32 with the mantissa of float16."""
    precision = config.training.mixed_precision_param
    return "float16" if precision == "float32" and model.device.type != "cpu" else precision


def engine_precision(rollout: RolloutSection, dtype: str | None) -> str:
    """`dtype` is the one that serving reports, if all engines have the same."""
    for group in filter(takes_versions, engine_groups(rollout)):
        cache = option([*rollout.engine_args, *group.engine_args], ("--kv-cache-dtype",))
        if cache not in (None, "auto"):
            return "bfloat16" if cache in ("bf16", "bfloat16") else "quantized"
    return dtype or "bfloat16"


def _longest_trained(batch: SealedBatch, among: Sequence[int] = ()) -> np.ndarray:
    """A wrong attention window or rotary scaling shows only in long samples."""
    weights = np.add.reduceat(batch.arrays["weights"], batch.arrays["sample_offsets"][:-1])
    order = np.argsort(-batch.lengths(), kind="stable")
    if among:
        order = order[np.isin(order, among)]
    return order[weights[order] > 0][:ENGINE_SAMPLES]


def _pieces(batch: SealedBatch, samples: np.ndarray, limit: int) -> SealedBatch:
    """Three samples for one micro-batch: a text, and branches from its middle and its start."""
    tokens, offsets = batch.arrays["tokens"], batch.arrays["sample_offsets"]
    first, other = (tokens[offsets[i] : offsets[i + 1]] for i in samples[[0, -1]])
    # An image can be neither cut nor predicted. The comparison with the engines covers images.
    first, other = first[first >= 0][: max(2, limit)], other[other >= 0]
    half = len(first) // 2
    pieces = [first, np.r_[first[:half], other[:half]], np.r_[first[:1], other[-half:]]]
    return batch_of(pieces, [len(piece) - 1 for piece in pieces])


def batch_of(pieces: Sequence[np.ndarray], targets: Sequence[int]) -> SealedBatch:
    """A batch without advantages that trains the last `targets[i]` tokens of `pieces[i]`."""
    starts = np.cumsum([0, *map(len, pieces)])
    mask = np.zeros(starts[-1], np.float32)
    for end, count in zip(starts[1:], targets, strict=True):
        mask[end - count : end] = 1
    arrays = {
        "tokens": np.concatenate(pieces),
        "sample_offsets": starts,
        "loss_mask": mask,
        "weights": mask,
        "logprobs": np.zeros_like(mask),
        "advantages": np.zeros(len(pieces), np.float32),
    }
    return SealedBatch(0, arrays, {})
