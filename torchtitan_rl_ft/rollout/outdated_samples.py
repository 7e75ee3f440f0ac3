"""Discards the samples that were generated or scored with other keys or code than this job's.

A job may fail before rollout opens the journal, so it leaves a numbered order in a file. The
journal stores the number of the last order that it has carried out. A kill at any point, or a
mirror's copy of any moment, thus leaves the order either open or done.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.journal.store import Journal

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

FILE = "resume.json"
"""In the journal's folder."""


class DiscardOrder(msgspec.Struct):
    saved_step: int
    """All samples after the batch of this step are generated again."""

    number: int = 1

    @classmethod
    def read(cls, job: Resolved) -> DiscardOrder | None:
        """Raises ConfigError, OSError."""
        content = read_if_exists(_path(job))
        if content is None:
            return None
        try:
            return msgspec.json.decode(content, type=cls)
        except msgspec.DecodeError as e:
            raise ConfigError(
                f"{_path(job)} is damaged ({e}): remove it, and go back to the last checkpoint "
                "with `torchtitan rollback`"
            ) from e

    def step(self, freed_through: int, sealed_step: int) -> int:
        """The step to which a journal can go back for it."""
        return min(max(self.saved_step, freed_through), sealed_step)

    def write(self, job: Resolved) -> None:
        """Raises OSError."""
        write_atomic(_path(job), msgspec.json.encode(self))


def reissue_outdated(journal: Journal, job: Resolved) -> None:
    """Carry out an open order, before anything else uses the journal. The data source then draws
    and renders the same prompts again. Raises ConfigError, JournalError, OSError."""
    order = DiscardOrder.read(job)
    if order is None or order.number <= journal.last_order:
        return
    step = order.step(journal.freed_through, len(journal.plan))
    reason = "a resume has changed how samples are generated or scored"
    journal.discard_after(step, reason=reason, member="rollout", stopped=True)
    for result in glob(job.run_folder.plugins, "steps/*"):  # of the episodes' last calls
        result.unlink()
    journal.finish_order(order.number)


def _path(job: Resolved) -> Path:
    return job.run_folder.journal / FILE
