"""A trainer compiles before it joins a quorum, and its warm-up leaves no trace."""

import functools

import numpy as np
import pytest
import torch
from bare_trainer import warmed_up
from family_gradients import gradients
from moe_models import make_moe
from packed_batches import BATCH, model_in
from torch._dynamo.exc import FailOnRecompileLimitHit
from torch._dynamo.testing import CompileCounter
from torch.nn.attention.flex_attention import flex_attention
from torchtitan.distributed.spmd_types import current_spmd_mesh
from torchtitan.models.common.attention import FlexAttention

from torchtitan_rl_ft.models.platform import compiling
from torchtitan_rl_ft.trainer.checkpoint.random_state import RandomState
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_micro_batches
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.warm_up import tuning_length, warm_up_micro_batches
from torchtitan_rl_ft.trainer.model_spec import build_model_spec

pytestmark = pytest.mark.extended

FOR_FLEX = MicroBatcher(full_samples=2, seq_len=512, multiple=128, shortest=256)


@pytest.fixture(autouse=True)
def nothing_compiled():
    torch.compiler.reset()
    current_spmd_mesh()  # creates state that graphs depend on, as a trainer's context does


def test_rows_of_any_length_need_no_compilation_after_the_warm_up(tmp_path, monkeypatch):
    attention, losses = CompileCounter(), CompileCounter()
    compiled = torch.compile(flex_attention, backend=attention)
    monkeypatch.setattr(FlexAttention, "_compiled_flex_attn", compiled)
    model, loss = model_in(tmp_path, flex=True), PolicyLoss.Config().build()
    loss.fn = torch.compile(loss.fn, backend=losses)

    def run(rows):
        with torch.no_grad():  # FlexAttention has no backward pass on a CPU
            for row in rows:
                packed_loss(model, loss, row, row.labels_BAC)
        return attention.frame_count, losses.frame_count

    with compiling.any_length():
        assert run(warm_up_micro_batches(FOR_FLEX, 512)) == (1, 1)
    plans = [[], *(plan_micro_batches(BATCH, np.arange(n), 1024)[0] for n in (1, 9, 20, 32))]
    lengths = (256, 256, 384, 640, 1024)
    assert run(pack(BATCH, *row) for row in zip(plans, lengths, strict=True)) == (1, 1)


@pytest.mark.parametrize(
    ("batcher", "longest", "lengths"),
    [
        (MicroBatcher(full_samples=8, seq_len=2048, shortest=16), None, [16]),
        (FOR_FLEX, 9000, [9088, 256]),
        (FOR_FLEX, 64, [384, 256]),
        (MicroBatcher(full_samples=2, seq_len=512, fixed=True), 512, [1024]),
    ],
)
def test_the_lengths_of_the_rows(batcher, longest, lengths):
    assert [row.input_BS.numel() for row in warm_up_micro_batches(batcher, longest)] == lengths


def test_no_trace_is_left_and_each_row_reports_progress(tmp_path):
    model, phases, backward = model_in(tmp_path), [], []
    model.norm.register_forward_hook(lambda _, args, out: torch.nn.functional.dropout(out))
    model.tok_embeddings.weight.register_hook(lambda grad: backward.append(phases[-1]))
    generators = RandomState(0, torch.device("cpu"))
    before = generators.state_dict(), {k: v.clone() for k, v in model.state_dict().items()}
    trainer = warmed_up(model, PolicyLoss.Config(record=True).build(), on_phase=phases.append)
    assert backward == ["warm_up"] * 2 and phases == [*backward, "starting"]
    same = functools.partial(torch.testing.assert_close, rtol=0, atol=0)
    same((generators.state_dict(), dict(model.state_dict())), before)
    assert all(p.grad is None for p in model.parameters()) and not trainer.optimizers.state
    assert trainer.loss_fn.take_stats() is None and not trainer.loss_fn._logprobs


def test_attention_fails_rather_than_run_unfused(tmp_path, monkeypatch):
    for_each_length = torch.compile(flex_attention, backend="eager", dynamic=False)
    monkeypatch.setattr(FlexAttention, "_compiled_flex_attn", for_each_length)
    monkeypatch.setattr(compiling, "VARIANTS", 2)
    model, loss = model_in(tmp_path, flex=True), PolicyLoss.Config().build()
    *allowed, last = (pack(BATCH, [], length) for length in (256, 384, 512))
    with torch.no_grad(), torch._dynamo.config.patch(recompile_limit=1):
        for row in allowed:
            packed_loss(model, loss, row, row.labels_BAC)
        with pytest.raises(FailOnRecompileLimitHit):
            packed_loss(model, loss, last, last.labels_BAC)


def moe_model(folder):
    torch.manual_seed(0)
    model = build_model_spec("qwen3", "hf", str(folder)).model.build()
    model.init_states()
    return model


@pytest.mark.parametrize("compiled", [False, True])
def test_experts_get_equal_shares_in_the_warm_up_alone(tmp_path, compiled):
    folder, shares = make_moe(tmp_path, num_experts=14), []
    model, fresh = moe_model(folder), moe_model(folder)
    experts = model.layers["0"].moe.routed_experts.inner_experts
    experts.register_forward_pre_hook(lambda _, args: shares.append((len(args[0]), args[1])))
    warmed_up(model, PolicyLoss.Config().build(), compiled=compiled)
    assert len(shares) == 1 + compiled
    assert all(each.sum() == copies and each.max() - each.min() <= 1 for copies, each in shares)
    found, expected = ((gradients(m), dict(m.named_buffers())) for m in (model, fresh))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@torch._dynamo.config.patch(capture_scalar_outputs=True)
def test_real_routing_runs_the_graph_of_the_warm_up(tmp_path):
    folder, graphs = make_moe(tmp_path), CompileCounter()
    model, fresh = (moe_model(folder).bfloat16() for _ in range(2))
    for layer in model.layers.values():
        layer.compile(backend=graphs, fullgraph=True)
    warmed_up(model, PolicyLoss.Config().build())
    for each in (model, fresh):
        gradients(each)
    assert graphs.frame_count == 1
    found, expected = (
        m.layers["0"].moe.routed_experts.inner_experts.w1_EFD for m in (model, fresh)
    )
    assert (found.grad - expected.grad).norm() < 0.1 * expected.grad.norm()


@pytest.mark.parametrize(
    ("rows", "limit", "length"), [(1, 0, 1024), (32, 0, 8192), (32, 8192, 2048), (32, 512, 1024)]
)
def test_kernels_are_tuned_for_a_quarter_of_a_micro_batch_or_one_sample(rows, limit, length):
    assert tuning_length(MicroBatcher(full_samples=rows, seq_len=1024, limit=limit)) == length
