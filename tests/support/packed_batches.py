"""A batch of prompt groups, its micro-batches, and a model to compute them."""

import numpy as np
import torch
from sealed_batches import sealed
from torchtitan.models.common.attention import FlexAttention

from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.model_spec import build_model_spec


def grouped_batch():
    """Four prompts behind one system prompt, with eight answers each."""
    rng = np.random.default_rng(0)
    samples = []
    for group in range(4):
        prompt = [1, 2, 3, 4 + group, *rng.integers(3, 16, 20)]
        for length in rng.integers(0, 24, 8):
            samples.append((prompt, rng.integers(3, 6, length), rng.normal(), [-2.8] * length))
    return sealed(samples)


BATCH = grouped_batch()


def packed(batch, capacity, fixed=False):
    (samples,) = prefix_views(batch, np.arange(batch.n_samples), 1)
    return list(
        MicroBatcher(full_samples=1, seq_len=capacity, multiple=1, fixed=fixed).split(
            batch, [samples], 0
        )
    )


def model_in(folder, *, tied=False, flex=False):
    path = make_tiny_model(folder / "model", 0, TinySpec(tie_word_embeddings=tied))
    config = build_model_spec("qwen3", "tiny", str(path)).model
    if flex:
        for layer in config.layers:
            layer.attention.inner_attention = FlexAttention.Config()
    torch.manual_seed(0)
    model = config.build()
    model.init_states()
    return model
