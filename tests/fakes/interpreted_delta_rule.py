"""Runs flash-linear-attention's GPU kernels in Triton's interpreter, as a trainer calls them.

    python interpreted_delta_rule.py MODEL_FOLDER

Triton reads its mode at import, so this is a process of its own. It fails if a result is wrong.
"""

import os
import sys
from unittest import mock

os.environ.update(TRITON_INTERPRET="1", FLA_CACHE_RESULTS="0")

import torch
from torchtitan.distributed.activation_checkpoint import SelectiveAC
from triton.runtime.autotuner import Autotuner

from torchtitan_rl_ft.job.roles import fork_server
from torchtitan_rl_ft.trainer.model_spec import build_model_spec


class Index(int):
    """A loop variable is a tensor in a compiled kernel, but an int in the interpreter."""

    def to(self, dtype):
        return int(self)


def interpret_kernels():
    import fla.ops.gated_delta_rule  # noqa: F401

    Autotuner._bench = lambda *_, **__: [1.0] * 3
    for name, module in list(sys.modules.items()):
        if name.startswith(("fla.ops.common.", "fla.ops.gated_delta_rule.")):
            module.range = lambda *bounds: map(Index, range(*bounds))


def main(folder):
    fork_server.preload()
    torch.manual_seed(0)
    model = build_model_spec("qwen3", "hf", folder).model.build()
    model.layers["0"].linear_attn.A_log.data.fill_(-3)  # the state lasts beyond a chunk
    SelectiveAC.Config().build(dump_folder="").apply(model.model)
    layer, ends = model.layers["0"], torch.tensor([70] * 70 + [136] * 66)
    row, hidden = model.packing(ends, torch.arange(136), 136), torch.randn(1, 136, 64)

    def results():
        output = layer(hidden, position_embeddings=None, packing=row)
        return output - hidden, *torch.autograd.grad(output.square().sum(), layer.parameters())

    expected = results()
    assert "fla" not in sys.modules
    interpret_kernels()
    with mock.patch.object(torch.Tensor, "is_cpu", False):
        found = results()
    for ours, theirs in zip(found, expected, strict=True):
        assert 0 < (ours - theirs).norm() < 1e-3 * theirs.norm()


if __name__ == "__main__":
    main(sys.argv[1])
