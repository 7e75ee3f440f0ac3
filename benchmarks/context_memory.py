"""Activation memory and gradient of two context-parallel ranks, against one.

    python -m benchmarks.context_memory [--quick] [--verify] [--out FILE]

One sample of 512 prompt and 3,584 answer tokens runs forward and backward in float32, in each mode
of activation checkpointing. The figure is the peak of all tensors beyond the parameters and their
gradients, on the rank where it is larger. It includes the loss, the mask and the buffers of the
exchange. FSDP is left out, because its buffers do not depend on the row. Allocations are counted,
not sampled, so the figures have no interval.

The models have 4 layers and a vocabulary of 4,096. One has heads that two ranks can divide. The
other has SmolLM2-135M's layers, whose 9 and 3 heads are padded to 12 and 4.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torchtitan.distributed.activation_checkpoint import FullAC, SelectiveAC

from benchmarks.common.context_ranks import build, config_of, on_ranks
from benchmarks.loss_memory import random_batch
from benchmarks.report import Aim, also_written_to, finish, options

from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.packing import Branch, pack
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.titan import dist_utils

TOKENS, PROMPT, VOCAB, LAYERS = 4096, 512, 4096, 4
HEADS = {"even": (8, 4), "padded": (9, 3)}
MODES = {"none": None, "selective": SelectiveAC.Config(), "full": FullAC.Config()}


def model_of(shape: str, mode: str, degree: int) -> tuple[Any, Any]:
    heads, kv_heads = HEADS[shape]
    fields = {
        "model_type": "llama",
        "vocab_size": VOCAB,
        "hidden_size": 64 * heads,
        "intermediate_size": 1536,
        "num_hidden_layers": LAYERS,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "max_position_embeddings": TOKENS,
    }
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(fields))
        config = config_of(Path(folder), TOKENS, context_parallel_degree=degree)
    config.activation_checkpoint = MODES[mode]
    torch.manual_seed(0)
    return build(config, skip_dp=True)


def settled_exchange(received: torch.Tensor, sent: torch.Tensor, group: Any) -> None:
    """The profiler misses a tensor that gloo's thread frees, so let that thread finish first."""
    dist.distributed_c10d.all_to_all_single(received, sent, group=group)
    dist.all_reduce(torch.zeros(1), group=group)  # a barrier would keep the exchange alive


def peak_and_gradient(model: Any, layout: Any) -> tuple[int, torch.Tensor]:
    batch = random_batch(PROMPT, np.array([TOKENS - PROMPT]))
    batch.arrays["tokens"] %= VOCAB
    row, loss = pack(batch, [Branch(0, 0)], TOKENS), PolicyLoss.Config(kind="tis").build()
    for p in model.parameters():
        p.grad = torch.zeros_like(p)
    with (
        mock.patch.object(dist, "all_to_all_single", settled_exchange),
        dist_utils.get_spmd_context(parallel_dims=layout)(),
        torch.autograd.profiler.profile(profile_memory=True) as profile,
    ):
        packed_loss(model, loss, row, row.labels_BAC).backward()
    events = sorted(profile.kineto_results.events(), key=lambda e: e.start_ns())
    held = np.cumsum([e.nbytes() for e in events if e.name() == "[memory]"])
    assert abs(held[-1]) < 2**20, "the profiler has missed a tensor"
    return int(held.max()), torch.cat([p.grad.flatten() for p in model.parameters()])


def measure(mode: str) -> dict[str, Any]:
    """Both ranks split each shape. Before that, each computes one of the shapes alone."""
    own = list(HEADS)[dist.get_rank()]
    one, expected = peak_and_gradient(*model_of(own, mode, 1))
    found = {"heads": own, "checkpointing": mode, "one_mib": one / 2**20}
    for shape in HEADS:
        peak, gradient = peak_and_gradient(*model_of(shape, mode, 2))
        dist.all_reduce(gradient)
        dist.all_reduce(two := torch.tensor(peak), dist.ReduceOp.MAX)
        if shape == own:
            error = float((gradient - expected).norm() / expected.norm())
            found |= {"two_mib": int(two) / 2**20, "ratio": int(two) / one, "error": error}
    return found


def main() -> int:
    args = options(__doc__, quick="only full checkpointing").parse_args()
    modes = ["full"] if args.quick else MODES
    rows = [row for rank in on_ranks(2, lambda: list(map(measure, modes))) for row in rank]
    aims = {
        f"memory_with_{shape}_heads": Aim(max(r["ratio"] for r in rows if r["heads"] == shape), 0.6)
        for shape in HEADS
    }
    aims["gradient_error"] = Aim(max(row["error"] for row in rows), 1e-5)
    with also_written_to(args.out):
        for row in rows:
            print(
                f"{row['heads']} heads, checkpointing {row['checkpointing']}: {row['two_mib']:.0f} "
                f"of {row['one_mib']:.0f} MiB ({row['ratio']:.1%}), error {row['error']:.1e}"
            )
        return finish("context_memory", {"rows": rows}, aims, verify=args.verify)


if __name__ == "__main__":
    sys.exit(main())
