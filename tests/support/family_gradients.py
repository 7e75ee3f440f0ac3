"""A micro-batch, and a model's gradients on it."""

from types import SimpleNamespace

import numpy as np
import torch
from sealed_batches import sealed
from torchtitan.config import CompileConfig
from torchtitan.models.common.attention import FlexAttention

from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_micro_batches
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.reference import load_hf_weights
from torchtitan_rl_ft.trainer.model_spec import build_model_spec


def samples():
    """A long prompt and a short one with a common start, and a sample of one input."""
    rng, found = np.random.default_rng(0), [([5], [6], 1.0, [-2.8])]
    for size in (140, 3):
        prompt = [1, 3, *rng.integers(0, 16, size)]
        for n in (1, 2, 7, 12, 20):
            found.append((prompt, list(rng.integers(3, 6, n)), rng.normal(), [-2.8] * n))
    return found


SAMPLES = samples()
BATCH = sealed(SAMPLES)
(BRANCHES,) = plan_micro_batches(BATCH, prefix_views(BATCH, np.arange(len(SAMPLES)), 1)[0], 256)
ROW = pack(BATCH, BRANCHES, 256)


def wrapped_model(folder, checkpointing=None, flex=False, compiled=None, adapter=None):
    """Built as a trainer builds it."""
    spec = build_model_spec("qwen3", "hf", str(folder))
    names = spec.state_dict_adapter(spec.model, str(folder))
    if flex:
        spec.model.inner_attention = FlexAttention.Config()
    with torch.device("meta"):
        model = spec.model.build()
    if adapter:
        adapter.adapt_targets(model, names)
    spec.parallelize_fn(
        model,
        parallel_dims=SimpleNamespace(tp_enabled=False, ep_enabled=False),
        compile_config=compiled or CompileConfig(),
        ac_config=checkpointing,
        skip_dp=True,
        **dict.fromkeys(("training", "parallelism", "dump_folder")),
    )
    if adapter:
        adapter.attach(model)
    model.to_empty(device="cpu").init_states()
    load_hf_weights([model], names, str(folder))
    return model.train()


def gradients(model, row=ROW):
    packed_loss(model, PolicyLoss(PolicyLoss.Config()), row, row.labels_BAC).backward()
    return [p.grad for p in model.parameters()]
