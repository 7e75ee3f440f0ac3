"""A packed row, and a model's gradients on it."""

import numpy as np
from sealed_batches import sealed

from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_rows
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss


def samples():
    """A long prompt and a short one with a common start, and a sample of one input."""
    rng, found = np.random.default_rng(0), [([5], [6], 1.0, [-2.8])]
    for size in (140, 3):
        prompt = [1, 3, *rng.integers(0, 16, size)]
        for n in (1, 2, 7, 12, 20):
            found.append((prompt, list(rng.integers(3, 6, n)), rng.normal(), [-2.8] * n))
    return found


SAMPLES = samples()
BATCH = sealed(SAMPLES)
(BRANCHES,) = plan_rows(BATCH, prefix_views(BATCH, np.arange(len(SAMPLES)), 1)[0], 256)
ROW = pack(BATCH, BRANCHES, 256)


def gradients(model, row=ROW):
    packed_loss(model, PolicyLoss(PolicyLoss.Config()), row, row.labels_BAC).backward()
    return [p.grad for p in model.parameters()]
