"""How a job keeps fewer checkpoints than the default if its disk is small."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.resolve import Resolved

KEEP = "checkpoint.keep_latest_k"
FEWEST = 2
"""The newest checkpoint, and one to fall back to if that is damaged."""


def keeping_fewer(job: Resolved) -> Iterator[Resolved]:
    """Yield the job with ever fewer checkpoints, unless the user has set their number."""
    for count in range(job.get(KEEP), FEWEST - 1, -1) if job.is_free(KEEP) else ():
        yield job.with_choice(KEEP, count, "chosen for the disk's space")


def limited_by_disk(job: Resolved) -> bool:
    """Whether `keeping_fewer` has chosen the number. Saves by time then count towards it."""
    return job.origins[KEEP].source is Source.CHOSEN
