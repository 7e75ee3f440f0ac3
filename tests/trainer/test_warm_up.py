"""A trainer compiles before it joins a quorum, and its warm-up leaves no trace."""

import contextlib
import functools
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from packed_batches import BATCH, model_in
from torch._dynamo.testing import CompileCounter
from torch.nn.attention.flex_attention import flex_attention
from torchtitan.models.common.attention import FlexAttention

from torchtitan_rl_ft.trainer import rl_trainer
from torchtitan_rl_ft.trainer.checkpoint.random_state import RandomState
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_rows
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.warm_up import warm_up_rows

FOR_FLEX = MicroBatcher(rows=2, seq_len=512, multiple=128, shortest=256)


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

    assert run(warm_up_rows(FOR_FLEX, 512)) == (2, 2)
    plans = [[], *(plan_rows(BATCH, np.arange(n), 1024)[0] for n in (1, 9, 20, 32))]
    lengths = (256, 256, 384, 640, 1024)
    assert run(pack(BATCH, *row) for row in zip(plans, lengths, strict=True)) == (2, 2)


@pytest.mark.parametrize(
    ("batcher", "longest", "lengths"),
    [
        (MicroBatcher(rows=8, seq_len=2048, shortest=16), None, [16]),
        (FOR_FLEX, 9000, [256, 9088]),
        (FOR_FLEX, 64, [256, 384]),
        (MicroBatcher(rows=2, seq_len=512, fixed=True), 512, [1024]),
    ],
)
def test_the_lengths_of_the_rows(batcher, longest, lengths):
    assert [row.input_BS.numel() for row in warm_up_rows(batcher, longest)] == lengths


def test_no_trace_is_left_and_each_row_reports_progress(tmp_path, monkeypatch):
    model, phases, backward = model_in(tmp_path), [], []
    model.norm.register_forward_hook(lambda _, args, out: torch.nn.functional.dropout(out))
    model.tok_embeddings.weight.register_hook(lambda grad: backward.append(phases[-1]))
    monkeypatch.setattr(
        rl_trainer.heartbeat, "begin", lambda folder: SimpleNamespace(enter=phases.append)
    )
    trainer = object.__new__(rl_trainer.RLFaultTolerantTrainer)
    vars(trainer).update(
        config=rl_trainer.RLFaultTolerantTrainer.Config(),
        run_folder=SimpleNamespace(phases=None),
        device=torch.device("cpu"),
        link=SimpleNamespace(rank=0),
        model_parts=[model],
        optimizers=torch.optim.AdamW(model.parameters()),
        loss_fn=PolicyLoss.Config(record=True).build(),
        train_context=contextlib.nullcontext,
        _reference=None,
        _lora=None,
        _batcher=MicroBatcher(rows=1, seq_len=64),
    )
    trainer.config.compile.enable, trainer.config.training.seq_len = True, 64
    generators = RandomState(0, trainer.device)
    before = generators.state_dict(), {k: v.clone() for k, v in model.state_dict().items()}
    trainer._warm_up()
    assert backward == ["warm_up"] * 2 and phases == [*backward, "starting"]
    same = functools.partial(torch.testing.assert_close, rtol=0, atol=0)
    same((generators.state_dict(), dict(model.state_dict())), before)
    assert all(p.grad is None for p in model.parameters()) and not trainer.optimizers.state
    assert trainer.loss_fn.take_stats() is None and not trainer.loss_fn._logprobs
