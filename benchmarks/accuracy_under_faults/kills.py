"""The kills that a seed draws."""

from __future__ import annotations

import random

from benchmarks.common.live.trace import TraceFault

ROLES = ("any trainer", "any engine", "rollout", "serving", "lighthouse", "relay-0", "supervisor")

OFFSET_S = (0.1, 4.0)
"""A kill follows a commit by less than a step."""


def draw(
    seed: int, steps: int, roles: tuple[str, ...] = ROLES, offset_s: tuple[float, float] = OFFSET_S
) -> list[TraceFault]:
    """Every role once, in random order, spread evenly over steps 1 to `steps` - 2. Later kills
    could miss the job."""
    rng = random.Random(f"kills {seed}")
    return [
        TraceFault(1 + i * (steps - 2) // len(roles), round(rng.uniform(*offset_s), 3), role)
        for i, role in enumerate(rng.sample(roles, len(roles)))
    ]
