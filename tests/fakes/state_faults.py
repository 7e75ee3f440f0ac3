"""Flips a bit of a trainer's state at a chosen point of a step.

STATE_FLIPS holds a JSON list of {"point", "step", "group" (default: whichever gets there first),
"rank" (0), "part" ("weights", "optimizer" or "frozen"), "always" (false)}. The points are "pass"
(before a forward pass), "update" (inside the optimizer's step), "updated", "publish" and "save"
(as the writing begins), and "copy" (the host copy that a save will write). With STATE_IS_LARGE, the
trainer checks as it would for a large model.
"""

import json
import os

import torch

from torchtitan_rl_ft.trainer.checkpoint.manager import RLCheckpointManager
from torchtitan_rl_ft.trainer.guards import state_check
from torchtitan_rl_ft.trainer.learner import Learner
from torchtitan_rl_ft.trainer.optimizers import RLOptimizers
from torchtitan_rl_ft.trainer.publishing.publisher import PolicyPublisher
from torchtitan_rl_ft.trainer.rl_trainer import RLFaultTolerantTrainer
from torchtitan_rl_ft.trainer.semi_sync.outer_optimizer import OuterOptimizer


def flip_if_due(trainer, point):
    step = trainer.train_state.step + (point not in ("publish", "save", "copy"))
    group, rank = trainer.ft_manager.replica_id, trainer.link.rank
    for index, flip in enumerate(json.loads(os.environ["STATE_FLIPS"])):
        here = flip["point"], flip.get("group", group), flip.get("rank", 0)
        done = trainer.run_folder.path / f"flipped-{index}"
        if here != (point, group, rank) or step < flip["step"]:
            continue
        if flip.get("always") or not done.exists():
            done.write_text(f"trainer-{group}")
            tensors = getattr(trainer.loop.state_check._state, flip.get("part", "weights"))()
            if point == "copy":
                copies = trainer.checkpointer.host_copy.take().tensors
                tensors = {name: copies[name] for name in tensors}
            tensor = [t for t in tensors.values() if t.dim() == 2][-1]
            tensor.detach().view(-1)[:1].view(torch.uint8)[-1:].bitwise_xor_(1)


def install():
    if "STATE_IS_LARGE" in os.environ:
        state_check.CHEAP_BYTES = 0
    if "STATE_FLIPS" not in os.environ:
        return
    train = RLFaultTolerantTrainer.train

    def train_with_flips(trainer):
        def wrap(cls, name, before=None, after=None):
            method = getattr(cls, name)

            def wrapped(*args):
                flip_if_due(trainer, before)
                result = method(*args)
                flip_if_due(trainer, after)
                return result

            setattr(cls, name, wrapped)

        wrap(RLFaultTolerantTrainer, "forward_backward", before="pass")
        wrap(
            OuterOptimizer if trainer.loop.learner.window else RLOptimizers, "step", after="update"
        )
        wrap(Learner, "update", after="updated")
        wrap(PolicyPublisher, "_write", before="publish")
        wrap(RLCheckpointManager, "_write", before="save")
        wrap(RLCheckpointManager, "_take_folder", after="copy")
        train(trainer)

    RLFaultTolerantTrainer.train = train_with_flips
