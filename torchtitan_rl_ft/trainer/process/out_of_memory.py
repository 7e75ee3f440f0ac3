"""Tells the user what to change when a rank runs out of GPU memory."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator

import torch

from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.models.size import read_dimensions
from torchtitan_rl_ft.planning.fit import trainer_remedy
from torchtitan_rl_ft.run_folder import REPLICA_ENV
from torchtitan_rl_ft.trainer.process import identity


@contextlib.contextmanager
def advising(job: Resolved) -> Generator[None]:
    """Put the advice below the traceback, and on the job's console."""
    try:
        yield
    except torch.OutOfMemoryError as e:
        replica_id = int(os.environ.get(REPLICA_ENV, "0"))
        remedy = trainer_remedy(job, read_dimensions(model_folder(job)))
        advice = f"{identity.rank_name(replica_id)} ran out of GPU memory: {remedy}"
        e.add_note(advice)
        ev.emit(identity.event_log(job.run_folder.path, replica_id), ev.Warn, cause=advice)
        raise
