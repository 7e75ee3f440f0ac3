"""Peak memory of the loss and padding of micro-batches, at a Qwen3 job's sizes.

    python -m benchmarks.loss_memory [--quick] [--verify] [--out FILE]

Memory. One sample of 1,024 prompt and 8,192 answer tokens runs forward and backward with a
vocabulary of 151,936, in bfloat16 with the float32 head, at temperature 0.6, in the chunks that a
GPU uses. The peak of all tensors beyond parameters and gradients is divided by the logits of the
whole row (9,216 x 151,936), and by those of the answer alone. The peak is that of one chunk, so it
does not grow with the row, and a shorter row has more bytes per logit. The model is narrow, so that
logits dominate. A real head also holds its unsharded gradient, 6 bytes a weight, and real layers
hold activations.

Padding. 512 samples with log-normal answer lengths of at most 8,192 tokens are split as the trainer
does on 16 GPUs. The ranks of a group run each micro-batch in lockstep, and the groups wait for the
slowest, so waiting counts as computing. The figure is the worst over seeds, widths of the
distribution, layouts of the ranks and row sizes. Prompts have 200 tokens. `unshared` gives each
sample its own prompt; `shared` gives 8 samples the same one, which can bring the figure below 1.
"""

from __future__ import annotations

import itertools
import json
import sys
import tempfile
from pathlib import Path

import numpy as np
import torch

from benchmarks.report import Aim, also_written_to, finish, options

from torchtitan_rl_ft.config.planning.trainer_options import GPU_CHUNK_TOKENS
from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.models.tiny import TinySpec, tiny_model_files
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.model_spec import build_model_spec

VOCAB, SEQ_LEN, LIMIT = 151_936, 9216, 8192
SAMPLES, RANKS, PROMPT, MEANS = 512, 16, 200, (500, 2000, 4000, 6000)


def random_batch(prompt: int, answers: np.ndarray, samples_per_prompt: int = 1) -> SealedBatch:
    rng = np.random.default_rng(0)
    prompts = rng.integers(VOCAB, size=(len(answers), prompt))
    samples = [
        np.concatenate([prompts[i // samples_per_prompt], rng.integers(VOCAB, size=n)])
        for i, n in enumerate(answers)
    ]
    mask = np.concatenate([np.arange(len(sample)) >= prompt for sample in samples])
    arrays = {
        "tokens": np.concatenate(samples).astype(np.int32),
        "sample_offsets": np.cumsum([0, *map(len, samples)]),
        "prompt_lens": np.full(len(samples), prompt),
        "logprobs": -np.log(VOCAB) * mask,
        "loss_mask": mask,
        "weights": mask / mask.sum(),
        "advantages": rng.normal(size=len(samples)),
    }
    return SealedBatch(1, arrays, {})


def batcher(rows: int) -> MicroBatcher:
    """As a trainer with FlexAttention builds it."""
    return MicroBatcher(full_samples=rows, seq_len=SEQ_LEN, multiple=128, shortest=256)


def peak_bytes() -> int:
    spec = TinySpec(hidden_size=16, intermediate_size=16, heads=1, kv_heads=1, head_dim=16)
    config = json.loads(tiny_model_files(0, spec)["config.json"])
    config |= {"vocab_size": VOCAB, "num_hidden_layers": 1, "max_position_embeddings": SEQ_LEN}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(config))
        model = build_model_spec("qwen3", "hf", folder).model.build()
    model.init_states()
    for p in model.bfloat16().parameters():
        p.grad = torch.zeros_like(p)
    (row,) = batcher(1).split(random_batch(SEQ_LEN - LIMIT, np.array([LIMIT])), [np.arange(1)], 0)
    loss = PolicyLoss.Config(temperature=0.6).build()
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        packed_loss(model, loss, row, row.labels_BAC, GPU_CHUNK_TOKENS).backward()
    events = sorted(profile.kineto_results.events(), key=lambda e: e.start_ns())
    return int(np.cumsum([e.nbytes() for e in events if e.name() == "[memory]"]).max())


def computed_per_real_token(batch: SealedBatch, groups: int, rows: int) -> float:
    views, degree, slowest = prefix_views(batch, np.arange(SAMPLES), RANKS), RANKS // groups, 0
    for first in range(0, RANKS, degree):
        lengths = [
            [row.input_BS.numel() for row in batcher(rows).split(batch, views[first:][:degree], r)]
            for r in range(degree)
        ]
        slowest = max(slowest, int(np.max(lengths, axis=0).sum()))
    return slowest * RANKS / int((batch.lengths() - 1).sum())


def padding(mean: int, seeds: int) -> dict[str, float]:
    """`mean` is that of the answers before they are cut at the limit."""
    worst = {"unshared": 0.0, "shared": 0.0, "one_sample_a_row": 0.0}
    for seed, sigma in itertools.product(range(seeds), (0.6, 1.0)):
        answers = np.random.default_rng(seed).lognormal(np.log(mean) - sigma**2 / 2, sigma, SAMPLES)
        answers = answers.clip(1, LIMIT).astype(int)
        padded = (PROMPT + answers.max()) / (PROMPT + answers.mean())
        worst["one_sample_a_row"] = max(worst["one_sample_a_row"], float(padded))
        for name, samples_per_prompt in (("unshared", 1), ("shared", 8)):
            batch = random_batch(PROMPT, answers, samples_per_prompt)
            for groups, rows in itertools.product((1, 2, 16), (1, 2)):
                worst[name] = max(worst[name], computed_per_real_token(batch, groups, rows))
    return worst


def main() -> int:
    args = options(__doc__, quick="1 seed instead of 5").parse_args()
    torch.set_num_threads(1)
    tokens = {mean: padding(mean, 1 if args.quick else 5) for mean in MEANS}
    peak = peak_bytes()
    worst = max(t[name] for t in tokens.values() for name in ("unshared", "shared"))
    aims = {
        "bytes_per_row_logit": Aim(peak / (SEQ_LEN * VOCAB), 3.0),
        "bytes_per_answer_logit": Aim(peak / (LIMIT * VOCAB), 3.0),
        "computed_per_real_token": Aim(worst, 1.15),
    }
    figures = {
        "peak_gib": peak / 2**30,
        "bytes_per_chunk_logit": peak / (GPU_CHUNK_TOKENS * VOCAB),
        "computed_per_real_token": tokens,
    }
    with also_written_to(args.out):
        print(f"peak: {figures['peak_gib']:.2f} GiB")
        for mean, found in tokens.items():
            print(f"mean answer {mean}:", ", ".join(f"{k} {v:.2f}" for k, v in found.items()))
        return finish("loss_memory", figures, aims, verify=args.verify)


if __name__ == "__main__":
    sys.exit(main())
