"""Moments within a step at which a trainer rank looks for its orders (trainer_probe.py), and the
gradients of its first steps, kept for tests that compare them.

RUN/gradients-<replica>.<rank>-<step>.safetensors are the whole gradients, after the sum over the
groups, of the first PROBE_GRADIENTS steps. RUN/samples-<replica>.<rank>-<step> lists each sample
that a pass has computed.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from safetensors.torch import save_file
from torch.distributed.tensor import DTensor

from torchtitan_rl_ft.trainer.checkpoint.manager import RLCheckpointManager
from torchtitan_rl_ft.trainer.learner import Learner
from torchtitan_rl_ft.trainer.model import trained_parameters
from torchtitan_rl_ft.trainer.publishing.announcer import Announcer
from torchtitan_rl_ft.trainer.replica.group import ReplicaGroup
from torchtitan_rl_ft.trainer.rl_trainer import RLFaultTolerantTrainer
from torchtitan_rl_ft.trainer.step.updates import Updates

POINTS = {  # point: what is called, and whether it is before or after it
    "exchange": (dist, "all_to_all_single", "before"),  # its peers wait in an all-to-all
    "reducing": (ReplicaGroup, "all_reduce", "after"),  # a sum has begun
    "updated": (Updates, "_apply_gradients", "after"),  # between two updates
    "announced": (Announcer, "announce", "after"),  # serving has the policy
    "written": (RLCheckpointManager, "_commit", "before"),  # a checkpoint's files, no marker yet
    "marked": (RLCheckpointManager, "_commit", "after"),  # the ledger has not heard of it
}


def install(look: Callable[[str], None]) -> None:
    for point, (owner, method, when) in POINTS.items():
        setattr(owner, method, _watched(getattr(owner, method), point, when, look))
    if steps := int(os.environ.get("PROBE_GRADIENTS", "0")):
        _keep_gradients(steps)


def _watched(
    called: Callable[..., Any], point: str, when: str, look: Callable[[str], None]
) -> Callable[..., Any]:
    def watched(*args: Any, **kwargs: Any) -> Any:
        if when == "before":
            look(point)
        answer = called(*args, **kwargs)
        if when == "after":
            look(point)
        return answer

    return watched


def _keep_gradients(steps: int) -> None:
    update, compute = Learner.update, RLFaultTolerantTrainer.forward_backward

    def suffix(self: RLFaultTolerantTrainer) -> str:
        return f"{self.ft_manager.replica_id}.{os.environ['RANK']}-{self.train_state.step + 1}"

    def computed(self: RLFaultTolerantTrainer, rows: Any) -> Any:
        with open(self.run_folder.path / f"samples-{suffix(self)}", "a") as f:
            print(*rows.samples, file=f)
        return compute(self, rows)

    def updated(learner: Any) -> dict[str, float]:
        self = learner.model
        if self.train_state.step < steps:
            found = {}
            for i, p in enumerate(trained_parameters(self)):
                whole = p.grad.full_tensor() if isinstance(p.grad, DTensor) else p.grad
                found[f"{i:04d}"] = whole.clone()
            save_file(found, self.run_folder.path / f"gradients-{suffix(self)}.safetensors")
        return update(learner)

    Learner.update = updated
    RLFaultTolerantTrainer.forward_backward = computed
