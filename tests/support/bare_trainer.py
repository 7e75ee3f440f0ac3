"""A trainer that can warm up and run rows, without a job around it."""

import contextlib
from types import SimpleNamespace
from unittest import mock

import torch

from torchtitan_rl_ft.trainer import rl_trainer
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher


def warmed_up(model, loss, *, compiled=True, on_phase=lambda phase: None, **attributes):
    trainer = object.__new__(rl_trainer.RLFaultTolerantTrainer)
    vars(trainer).update(
        config=rl_trainer.RLFaultTolerantTrainer.Config(),
        run_folder=SimpleNamespace(phases=None),
        device=torch.device("cpu"),
        link=SimpleNamespace(rank=0, gather=lambda value: [value]),
        model_parts=[model],
        optimizers=torch.optim.AdamW(model.parameters()),
        loss_fn=loss,
        train_context=contextlib.nullcontext,
        _reference=None,
        _lora=None,
        replay=None,
        _towers=[SimpleNamespace(with_features=lambda row: row, forget_images=lambda: None)],
        _memory=SimpleNamespace(run=lambda row, batcher, compute: compute(), chunk_tokens=1024),
        batcher=MicroBatcher(full_samples=1, seq_len=64, shortest=16),
    )
    vars(trainer).update(attributes)
    trainer.config.compile.enable = compiled
    trainer.config.training.seq_len = trainer.batcher.seq_len
    phases = SimpleNamespace(enter=on_phase)
    with mock.patch.object(rl_trainer.heartbeat, "begin", return_value=phases):
        trainer._warm_up()
    return trainer
