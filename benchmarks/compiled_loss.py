"""The memory traffic that `compile.enable` saves in the loss.

    python -m benchmarks.compiled_loss [--quick] [--verify] [--out FILE]

One chunk of 64 tokens with a vocabulary of 151,936 runs forward and backward at temperature 0.6,
eagerly and through Inductor. The figure is the memory that each allocates in all, per logit. Every
such byte is written and read again, which is what bounds element-wise work on a GPU.
"""

from __future__ import annotations

import sys

import torch

from benchmarks.loss_memory import VOCAB
from benchmarks.report import Aim, finish, options

from torchtitan_rl_ft.models.platform.compiling import any_length
from torchtitan_rl_ft.trainer.losses.micro_batch import CHANNELS
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.titan import CompileConfig


def bytes_per_logit(tokens: int, *, compiled: bool) -> float:
    loss = PolicyLoss.Config(temperature=0.6).build(compile_config=CompileConfig(enable=compiled))
    logits = torch.randn(1, tokens, VOCAB, requires_grad=True)

    def run() -> None:
        torch.autograd.grad(loss(logits, torch.ones(1, tokens, CHANNELS))[0], logits)

    with any_length():
        run()
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        run()
    sizes = (e.nbytes() for e in profile.kineto_results.events() if e.name() == "[memory]")
    return sum(size for size in sizes if size > 0) / logits.numel()


def main() -> int:
    args = options(__doc__, quick="8 tokens").parse_args()
    eager, compiled = (bytes_per_logit(8 if args.quick else 64, compiled=c) for c in (False, True))
    figures = {"eager_bytes_per_logit": eager, "compiled_bytes_per_logit": compiled}
    aims = {"compiled_per_eager": Aim(compiled / eager, 0.5)}
    return finish("compiled_loss", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
