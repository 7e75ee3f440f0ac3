"""The lengths of micro-batches that a job's attention and parallelism allow."""

from __future__ import annotations

import logging
import math
from typing import Any

from torchtitan_rl_ft.models.platform import torchtitan_cpu
from torchtitan_rl_ft.models.platform.packed_attention import length_multiple
from torchtitan_rl_ft.models.token_records.choices import ChoicesKind
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.titan import ParallelDims, Trainer

logger = logging.getLogger(__name__)


def build_batcher(
    config: Trainer.Config, model_config: Any, dims: ParallelDims, choices: ChoicesKind | None
) -> MicroBatcher:
    if not config.training.disable_cuda_graphs:
        logger.warning("CUDA graphs are not used, because the shapes of micro-batches vary")
    block = length_multiple(model_config.first_attention.inner_attention)
    return MicroBatcher(
        full_samples=config.training.local_batch_size,
        seq_len=config.training.seq_len,
        # Context and sequence parallelism split a micro-batch evenly.
        multiple=math.lcm(block, dims.cp * dims.tp),
        # A single block of FlexAttention, or a single token, would be compiled once more.
        shortest=2 * max(block, dims.cp * dims.tp),
        # A GPU waits for Python on short micro-batches. A CPU job saves the memory of full ones.
        fill=not torchtitan_cpu.needed(),
        # Asynchronous tensor parallelism keeps the one shape that it has in TorchTitan.
        fixed=dims.tp_enabled and config.compile.enable_async_tensor_parallel,
        choices=choices,
    )
