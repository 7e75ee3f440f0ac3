"""Forward and backward on packed rows, against one sample per row.

    python -m benchmarks.packed_rows [--quick] [--verify] [--out FILE]

The model is random, with the width and vocabulary of SmolLM2-135M, in float32 on one thread.
Prompts have 45 tokens, of which 24 are a common system prompt; each has 8 answers of 8 tokens.
Both layouts hold the whole batch in one micro-batch. Memory is the peak of allocated tensors beyond
parameters and gradients.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import fmean

import numpy as np
import torch

from benchmarks.report import Aim, also_written_to, finish, options

from padded_rows import micro_batches, row_length
from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.models.tiny import TinySpec, tiny_model_files
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.model_spec import build_model_spec

VOCAB, SYSTEM, PROMPT, ANSWER, SAMPLES = 49152, 24, 45, 8, 8
REPEATS = 4


def random_model(layers: int) -> torch.nn.Module:
    spec = TinySpec(hidden_size=576, intermediate_size=1536, heads=9, kv_heads=3, head_dim=64)
    config = json.loads(tiny_model_files(0, spec)["config.json"])
    config |= {"vocab_size": VOCAB, "num_hidden_layers": layers}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(config))
        model = build_model_spec("qwen3", "hf", folder).model.build()
    model.init_states()
    return model


def random_batch(prompts: int) -> SealedBatch:
    rng, n, length = np.random.default_rng(0), prompts * SAMPLES, PROMPT + ANSWER
    tokens = rng.integers(VOCAB, size=(prompts, SAMPLES, length), dtype=np.int32)
    tokens[..., :PROMPT] = tokens[:, :1, :PROMPT]
    tokens[..., :SYSTEM] = tokens[0, 0, :SYSTEM]
    mask = np.tile(np.arange(length) >= PROMPT, n)
    arrays = {
        "tokens": tokens.ravel(),
        "sample_offsets": np.arange(n + 1) * length,
        "prompt_lens": np.full(n, PROMPT),
        "logprobs": -np.log(VOCAB) * mask,
        "loss_mask": mask,
        "weights": mask / mask.sum(),
        "advantages": rng.normal(size=n),
    }
    return SealedBatch(1, arrays, {})


def measure(
    model: torch.nn.Module, loss: Callable[[], torch.Tensor]
) -> tuple[float, float, torch.Tensor]:
    """CPU seconds, peak MB and the gradient of one forward and backward pass."""
    for p in model.parameters():
        p.grad = torch.zeros_like(p)
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        started_s = time.process_time()
        loss().backward()
        seconds = time.process_time() - started_s
    events = sorted(profile.kineto_results.events(), key=lambda e: e.start_ns())
    peak = np.cumsum([e.nbytes() for e in events if e.name() == "[memory]"]).max()
    return seconds, float(peak) / 1e6, torch.cat([p.grad.flatten() for p in model.parameters()])


def main() -> int:
    args = options(__doc__, quick="4 layers instead of 30").parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model, batch = random_model(4 if args.quick else 30), random_batch(4)
    loss, n, length = PolicyLoss.Config().build(), batch.n_samples, row_length(batch)
    (samples,) = prefix_views(batch, np.arange(n), 1)
    (rows,) = micro_batches(batch, samples, rows=n, length=length, count=1)
    (row,) = MicroBatcher(rows=n, seq_len=64).split(batch, [samples], 0)
    packed, padded = [], []
    for _ in range(REPEATS):
        seconds, packed_mb, found = measure(
            model, lambda: packed_loss(model, loss, row, row.labels_BAC)
        )
        packed.append(seconds)
        seconds, padded_mb, expected = measure(
            model, lambda: loss(model(rows.input_BS), rows.labels_BSC)[0]
        )
        padded.append(seconds)
    packed_s, padded_s = fmean(packed), fmean(padded)
    figures = {
        "padded": {"positions": rows.input_BS.numel(), "cpu_s": padded_s, "peak_mb": padded_mb},
        "packed": {"positions": row.input_BS.numel(), "cpu_s": packed_s, "peak_mb": packed_mb},
    }
    aims = {
        "speedup": Aim.ratio(padded, packed, 4.0, at_most=False),
        "memory_ratio": Aim(packed_mb / padded_mb, 0.3),
        "gradient_difference": Aim(float((found - expected).norm() / expected.norm()), 1e-5),
    }
    with also_written_to(args.out):
        for name, f in figures.items():
            print(f"{name}: {f['positions']} positions, {f['cpu_s']:.1f} s, {f['peak_mb']:.0f} MB")
        return finish("packed_rows", figures, aims, verify=args.verify)


if __name__ == "__main__":
    sys.exit(main())
