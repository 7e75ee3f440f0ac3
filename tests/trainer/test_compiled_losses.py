"""A compiled loss takes chunks of any length. `any_length` finds its arguments by their names."""

import pytest
import torch
from torch._dynamo.testing import CompileCounter
from torchtitan.distributed.spmd_types import current_spmd_mesh

from torchtitan_rl_ft.models.platform import compiling
from torchtitan_rl_ft.trainer.losses.micro_batch import CHANNELS
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss


@pytest.mark.parametrize("function", [lambda loss: loss.fn, lambda loss: loss.recorder.fn])
def test_the_first_chunk_compiles_for_all_lengths(function):
    torch._dynamo.reset()
    current_spmd_mesh()  # its first call in a thread changes what the loss is compiled for
    counter = CompileCounter()
    compiled = torch.compile(function(PolicyLoss.Config().build()), backend=counter)
    with compiling.any_length():
        compiled(torch.zeros(1, 24, 32), torch.ones(1, 24, CHANNELS))
    graphs = counter.frame_count
    compiled(torch.zeros(1, 40, 32), torch.ones(1, 40, CHANNELS))
    assert counter.frame_count == graphs > 0
