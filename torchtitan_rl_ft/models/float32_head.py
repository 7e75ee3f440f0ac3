"""An output layer whose logits are float32 under mixed precision.

bfloat16 spaces numbers near 25 by 0.125, so rounded logits would add noise of several percent to
each importance ratio. Dimension key: B rows, S positions, T = B x S, D width, V vocabulary.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, override

import torch
import torch.nn.functional as F
from torch.distributed.tensor import DTensor
from torchtitan.models.common import Linear


class Float32Head(Linear):
    """An output layer without a bias that returns float32 logits.

    The weight keeps its dtype, so FSDP and a tied embedding treat it as any other."""

    @dataclass(kw_only=True, slots=True)
    class Config(Linear.Config):
        pass

    @override
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        # DTensor cannot shard a product with another output dtype.
        if self.weight.dtype == torch.float32 or isinstance(input, DTensor):
            return F.linear(input.float(), self.weight.float())
        return _Float32Logits.apply(input, self.weight)


class SoftCappedHead(Float32Head):
    """Gemma's output layer, which squashes the logits into the range from -`cap` to `cap`."""

    @dataclass(kw_only=True, slots=True)
    class Config(Float32Head.Config):
        cap: float

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self.cap = config.cap

    @override
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return self.cap * torch.tanh(super().forward(input) / self.cap)


class _Float32Logits(torch.autograd.Function):
    """Only the logits are float32. The backward pass is that of any layer in low precision."""

    @staticmethod
    @override
    def forward(ctx: Any, hidden_BSD: torch.Tensor, weight_VD: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(hidden_BSD, weight_VD)
        logits_TV = _product(hidden_BSD.flatten(0, -2), weight_VD.T, torch.float32)
        # FSDP warns about an output that is a view.
        return logits_TV.unflatten(0, hidden_BSD.shape[:-1]).detach()

    @staticmethod
    @override
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor | None]:
        hidden_BSD, weight_VD = ctx.saved_tensors
        dtype, trained = weight_VD.dtype, ctx.needs_input_grad[1]
        grad_TV = grads[0].flatten(0, -2).to(dtype)
        return (
            _product(grad_TV, weight_VD, dtype).view_as(hidden_BSD),
            _product(grad_TV.T, hidden_BSD.flatten(0, -2), dtype) if trained else None,
        )


def _product(a: torch.Tensor, b: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """`a @ b`, accumulated in float32 and returned in `dtype`.

    CUDA does this without casting an operand, in the call that SGLang's float32 head makes too.
    """
    if not a.is_cuda:
        return (a.float() @ b.float()).to(dtype)
    return a @ b if dtype == a.dtype else torch.mm(a, b, out_dtype=dtype)
