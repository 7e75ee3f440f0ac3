"""Tokens per second, MFU and peak memory of a replica group."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, NamedTuple

from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch

TRAINING_PHASES = ("forward_backward", "reduce", "commit", "optimizer")
A100_FLOPS = 312e12


class ModelFlops(NamedTuple):
    """FLOPs of forward and backward, without recomputation (arXiv 2204.02311, appendix B)."""

    per_token: int
    per_answer_token: int  # the output layer
    per_attended_pair: int

    @classmethod
    def of(cls, model_config: Any, titan_flops: int, seq_len: int, adapter: int = 0) -> ModelFlops:
        """Split TorchTitan's FLOPs per token, which assume that every token has logits and attends
        to `seq_len` others. `adapter` is the number of LoRA's parameters."""
        attention = model_config.first_attention
        pair = 12 * len(model_config.layers) * attention.n_heads * attention.head_dim
        head = 6 * model_config.vocab_size * model_config.dim
        layers = titan_flops - head - pair * seq_len
        if adapter:  # frozen weights need no gradient
            return cls(layers * 2 // 3 + 6 * adapter, head * 2 // 3, pair)
        return cls(layers, head, pair)

    def count(self, micro_batch: MicroBatch) -> int:
        # A token attends to its ancestors and to itself.
        pairs = int(micro_batch.positions_BS.sum()) + micro_batch.n_tokens
        return (
            self.per_token * micro_batch.n_tokens
            + self.per_answer_token * len(micro_batch.tokens_A)
            + self.per_attended_pair * pairs
        )


def known_peak_flops(device_name: str, titan_peak: float, dtype: str) -> float | None:
    """TorchTitan's peak is that of a whole GPU in bfloat16, and an A100's for unknown devices."""
    guessed = titan_peak == A100_FLOPS and not re.search(r"\bA100\b", device_name)
    return None if guessed or dtype != "bfloat16" or "MIG" in device_name else titan_peak


@dataclass
class _Work:
    tokens: int = 0
    flops: int = 0
    padded_tokens: int = 0
    samples: int = 0
    micro_batches: int = 0


class Throughput:
    """Counts the micro-batches of this rank, for `metrics.jsonl` and for TorchTitan's log line."""

    def __init__(self, processor: Any, flops: ModelFlops, dtype: str, link: GroupLink) -> None:
        """`processor` is TorchTitan's `MetricsProcessor`, and `dtype` that of the computation."""
        self._processor, self._flops, self._link = processor, flops, link
        self._memory = processor.device_memory_monitor
        self._peak = known_peak_flops(self._memory.device_name, processor.gpu_peak_flops, dtype)
        processor.has_quantization = self._peak is None  # its switch for "mfu: N/A"
        self._step, self._unlogged = _Work(), _Work()

    def count(self, micro_batch: MicroBatch) -> None:
        flops = self._flops.count(micro_batch)
        for work in (self._step, self._unlogged):
            work.tokens += micro_batch.n_tokens
            work.flops += flops
        self._step.padded_tokens += micro_batch.input_BS.numel()
        self._step.samples += len(micro_batch.samples)
        self._step.micro_batches += 1

    def end_step(self, step: int, metrics: dict[str, float]) -> dict[str, float]:
        """Log a step with these `metrics`, and return the keys to add to them. A collective.

        Both the work and the time include refused attempts.
        """
        own = (self._step, self._memory.get_peak_stats().max_reserved_gib)
        works, peaks_gib = zip(*self._link.gather(own), strict=True)
        self._step = _Work()
        self._log(step, metrics)
        self._memory.reset_peak_stats()
        seconds = sum(metrics.get(f"time/{phase}_s", 0.0) for phase in TRAINING_PHASES)
        # Tensor-parallel ranks count the same micro-batches.
        device_s = seconds * len(works) * self._processor.parallel_dims.non_data_parallel_size
        flops = sum(work.flops for work in works) / device_s
        found = {
            "perf/tokens_per_second": sum(work.tokens for work in works) / device_s,
            "perf/tflops": flops / 1e12,
            "memory/peak_gib": max(peaks_gib),
            # The ranks run in lockstep, so the busiest sets the pace (journal/group_pace.py).
            "perf/rank_tokens": max(work.padded_tokens for work in works),
            "perf/rank_flops": float(max(work.flops for work in works)),
            "perf/rank_samples": max(work.samples for work in works),
            "perf/rank_micro_batches": max(work.micro_batches for work in works),
        }
        if self._peak is not None:
            found["perf/mfu_percent"] = 100 * flops / self._peak
        return found

    def _log(self, step: int, metrics: dict[str, float]) -> None:
        processor, work = self._processor, self._unlogged
        processor.data_loading_times.append(metrics["time/wait_batch_s"])
        if processor.should_log(step):
            processor.ntokens_since_last_log = work.tokens
            if work.tokens:
                processor.num_flops_per_token = work.flops // work.tokens
            processor.log(step, metrics["loss"], metrics["loss"], metrics["grad_norm"], {})
            self._unlogged = _Work()
