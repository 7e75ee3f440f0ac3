"""Computes rows with context parallelism and without, in many cases on the same ranks.

    python split_rows.py FOLDER RANKS [CASE...]

FOLDER/errors.json gets, for each rank and case, how far the results are from those of one rank.
"""

import dataclasses
import json
import sys
import traceback
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from context_ranks import build, config_of, on_ranks
from family_gradients import BATCH, BRANCHES, ROW
from hf_models import make_model
from made_up_choices import with_random_choices
from moe_models import make_moe
from split_cases import CASES
from torch._dynamo.utils import counters
from torch.distributed.tensor import DTensor
from torch.nn.attention.flex_attention import flex_attention
from torchtitan.distributed.activation_checkpoint import FullAC, SelectiveAC
from torchtitan.models.common.attention import FlexAttention
from wrapped_models import CONFIGS, make_wrapped

from torchtitan_rl_ft.models.platform import compiling
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model
from torchtitan_rl_ft.models.token_records.choices import TruncatedSet
from torchtitan_rl_ft.trainer.losses.logprobs import packed_logprobs
from torchtitan_rl_ft.trainer.losses.micro_batch import OLD_LOGPROB, REFERENCE_LOGPROB
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.packing import Branch, pack
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.reference import load_hf_weights
from torchtitan_rl_ft.trainer.losses.shapes import build_batcher
from torchtitan_rl_ft.trainer.losses.warm_up import warm_up_micro_batches
from torchtitan_rl_ft.trainer.titan import dist_utils, full_dtensor

CHECKPOINTING = {"none": None, "full": FullAC.Config(), "selective": SelectiveAC.Config()}


def squared(tokens):
    """A user's loss."""
    return tokens.advantage * tokens.logprob**2


def make(folder, name):
    if name[0].isdigit():
        heads, kv_heads = map(int, name.split("-"))
        make_tiny_model(folder, 0, TinySpec(heads=heads, kv_heads=kv_heads))
    elif name == "moe":
        make_moe(folder)
    else:
        (make_wrapped if name in CONFIGS else make_model)(folder, name)


def rows_of(batcher):
    """A tree with shared prompts, a row whose only answer token is on one rank, and padding."""
    kind = batcher.choices
    batch = with_random_choices(BATCH, kind, 16) if kind else BATCH
    rows = [
        pack(batch, BRANCHES, batcher.padded_length(ROW.n_tokens + 130), kind),
        pack(batch, [Branch(0, 0)], batcher.padded_length(1), kind),
        pack(batch, [], batcher.padded_length(0), kind),
    ]
    for row in rows:
        row.labels_BAC[0, :, REFERENCE_LOGPROB] = torch.from_numpy(np.sin(row.tokens_A) - 3)
        row.labels_BAC[0, :, OLD_LOGPROB] = torch.from_numpy(np.cos(row.tokens_A) / 3 - 2.8)
    return rows


def results(model, loss, rows, placed=lambda row: row):
    found = {"loss": [], "logprobs": [], "stats": [], "logprobs without gradients": []}
    for row in map(placed, rows):
        alone = packed_logprobs(model, row, row.labels_BAC, loss.recorder)
        value = packed_loss(model, loss, row, row.labels_BAC, chunk_tokens=32)
        if torch.is_grad_enabled():
            value.backward()
        found["loss"].append(torch.tensor(float(value.detach())))
        found["logprobs"].append(loss.take_logprobs().flatten()[: len(alone)])
        found["stats"].append(loss.take_stats())
        found["logprobs without gradients"].append(alone)
    if torch.is_grad_enabled():
        gradients = (p.grad for p in model.parameters())
        found["gradient"] = [g.full_tensor() if isinstance(g, DTensor) else g for g in gradients]
    return {name: torch.cat([x.flatten() for x in each]) for name, each in found.items()}


def load(model, config):
    spec, folder = config.model_spec, config.hf_assets_path
    load_hf_weights([model], spec.state_dict_adapter(spec.model, folder), folder)
    return model


def errors(folder, case):
    torch.compiler.reset()
    config = config_of(folder, 512, context_parallel_degree=case.degree, **case.parallelism)
    config.activation_checkpoint = CHECKPOINTING[case.checkpointing]
    config.compile.enable, config.compile.backend = bool(case.compiler), case.compiler
    if case.flex:
        FlexAttention._compiled_flex_attn = torch.compile(flex_attention, backend="eager")
        decoder = config.model_spec.model
        for owner in [decoder] if case.model in CONFIGS else [x.attention for x in decoder.layers]:
            owner.inner_attention = FlexAttention.Config()
    # TorchTitan would hand FlexAttention to Inductor.
    chooser = "torchtitan.distributed.compile._maybe_regional_inductor_backend"
    with mock.patch(chooser, return_value=case.compiler):
        model, layout = build(config)
    choices = TruncatedSet() if case.loss.get("truncated") else None
    batcher = build_batcher(config, config.model_spec.model, layout.asked, choices)
    loss, rows = PolicyLoss.Config(record=True, **case.loss).build(), rows_of(batcher)

    def placed(row):
        if layout.spmd_backend != "full_dtensor":
            return row
        x, positions, _ = full_dtensor.parallelize_inputs(
            layout, row.input_BS, row.positions_BS, {}
        )
        return dataclasses.replace(row, input_BS=x, positions_BS=positions)

    with torch.set_grad_enabled(not case.flex):  # FlexAttention has no backward pass on a CPU
        load(model, config)
        with dist_utils.get_spmd_context(parallel_dims=layout)():
            if case.flex or case.compiler:
                with compiling.any_length():
                    results(model, loss, warm_up_micro_batches(batcher, 512))
                model.zero_grad()
            graphs = counters["stats"]["unique_graphs"]
            found = results(model, loss, rows, placed)
        plain = config_of(folder, 512)
        alone = plain.model_spec.model.build()
        alone.init_states()
        expected = results(load(alone, plain), loss, rows)
    # The terms of a loss can cancel.
    scales = {name: x.norm().clamp(min=float(name == "loss")) for name, x in expected.items()}
    return {
        name: float((found[name] - x).norm() / scales[name]) for name, x in expected.items()
    } | {"graphs after the warm-up": counters["stats"]["unique_graphs"] - graphs}


def main(folder, ranks, names):
    cases = {name: CASES[ranks][name] for name in names or CASES[ranks]}
    for model in {case.model for case in cases.values()}:
        make(folder / model, model)

    def run():
        found = {}
        for name, case in cases.items():
            try:
                found[name] = errors(folder / case.model, case)
            except Exception:
                found[name] = {traceback.format_exc(): 1}
            print(name, found[name], flush=True)
        return found

    (folder / "errors.json").write_text(json.dumps(on_ranks(ranks, run)))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
