"""Computes the families with experts on four ranks, in several layouts.

    python sharded_families.py FOLDER VARIANT...

FOLDER/errors.json gets, for each rank and case, how far the results are from transformers'.
"""

import json
import sys
import traceback
from pathlib import Path

import numpy as np
import torch
from context_ranks import build, config_of, on_ranks
from family_gradients import BATCH, SAMPLES
from torchtitan.distributed.activation_checkpoint import FullAC, SelectiveAC
from wrapped_models import make_wrapped, released_class

from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_micro_batches
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.reference import load_hf_weights
from torchtitan_rl_ft.trainer.titan import dist_utils

RANKS, EP = 4, "expert_parallel_degree"
LAYOUTS = {
    "fsdp": (None, {}),
    "ep_and_fsdp": (FullAC.Config(), {EP: 2}),
    "ep": (SelectiveAC.Config(), {EP: 4, "spmd_backend": "partial_dtensor"}),
    "ep_and_hsdp": (None, {EP: 2, "data_parallel_replicate_degree": 2}),
    "ep_and_context": (FullAC.Config(), {EP: 4, "context_parallel_degree": 2}),
}


def layouts_of(folder):
    model = read_architecture(folder)
    recurrent = model.attention_layers < model.layers
    return [
        name
        for name, (_, degrees) in LAYOUTS.items()
        if (model.experts or EP not in degrees) and not (recurrent and "context" in name)
    ]


def rows_of(count):
    """With more than two, the last rank has only padding, and still serves the others' tokens."""
    shares = np.array_split(np.arange(len(SAMPLES)), max(2, count - 1))
    rows = [pack(BATCH, plan_micro_batches(BATCH, share, 256)[0], 256) for share in shares]
    return [*rows, pack(BATCH, [], 16)][:count]


def in_transformers(folder, rows):
    """Each row's log-probs, and the gradients of all, from one sample at a time."""
    model, logprobs = released_class(folder), []
    for row in (row for row in rows if row.n_tokens):
        samples = [SAMPLES[i][:2] for i in row.samples]
        logits = [model(torch.tensor([p + a])).logits[0, len(p) - 1 : -1] for p, a in samples]
        targets = [token for _, answer in samples for token in answer]
        logprobs.append(torch.cat(logits).log_softmax(-1)[range(len(targets)), targets].detach())
        PolicyLoss(PolicyLoss.Config())(torch.cat(logits)[None], row.labels_BAC, None)[0].backward()
    return logprobs, [p.grad for p in model.parameters() if p.grad is not None]


def errors(folder, name):
    checkpointing, degrees = LAYOUTS[name]
    config = config_of(folder, 256, **degrees)
    config.activation_checkpoint = checkpointing
    (model, layout), spec = build(config), config.model_spec
    load_hf_weights([model], spec.state_dict_adapter(spec.model, str(folder)), str(folder))
    own, loss = layout.data_parallel(), PolicyLoss.Config(record=True).build()
    rows = rows_of(own.degree)
    with dist_utils.get_spmd_context(parallel_dims=layout)():
        packed_loss(model, loss, rows[own.rank], rows[own.rank].labels_BAC).backward()
    logprobs, gradients = in_transformers(folder, rows)
    pairs = zip((p.grad.full_tensor() for p in model.parameters()), gradients, strict=True)
    found = {"gradients": max(float((ours - x).norm() / x.norm()) for ours, x in pairs)}
    if own.rank < len(logprobs):
        ours = loss.take_logprobs().flatten()[: len(logprobs[own.rank])]
        found["log-probs"] = float((ours - logprobs[own.rank]).abs().max())
    return found


def main(folder, variants):
    cases = [(v, name) for v in variants for name in layouts_of(make_wrapped(folder / v, v))]

    def run():
        found = {variant: {} for variant in variants}
        for variant, name in cases:
            try:
                found[variant][name] = errors(folder / variant, name)
            except Exception:
                found[variant][name] = {traceback.format_exc(): 1}
            print(variant, name, found[variant][name], flush=True)
        return found

    (folder / "errors.json").write_text(json.dumps(on_ranks(RANKS, run)))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
