"""Finds the step after which a job may begin a new stage of its run (task/data/stages.py)."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config.derived.debug_mode import journaling
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.rollout.outdated_samples import DiscardOrder
from torchtitan_rl_ft.task.data import stages
from torchtitan_rl_ft.task.data.stages import Border, Stage

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

_SCORED_RUN = "scored_run.json"
"""In the stages' folder of `torchtitan eval`. It has the border at the end of the scored run."""


def folder_of(run: RunFolder) -> Path:
    return run.journal / stages.FOLDER


def border_at(run: RunFolder, step: int) -> Border:
    """The journal must not be open."""
    return Border(step, json.loads(StoredRun(run.journal).cursor_after(step) or "null"))


def border_of_role(job: Resolved) -> Border | None:
    """The border to which the job has ordered the journal back, for as long as no batch follows it.
    The supervisor has checked that the data may change there. Raises ConfigError, OSError."""
    run = job.run_folder
    if not journaling(job.sections.rollout):
        scored = read_if_exists(folder_of(run) / _SCORED_RUN)
        return None if scored is None else Border(*json.loads(scored))
    order = DiscardOrder.read(job)
    if order is None:
        return None
    journal = StoredRun(run.journal)
    sealed = journal.last_sealed_step()
    step = order.step(journal.freed_through(), sealed)
    if order.number > journal.last_order():
        return border_at(run, step)
    return Border(step, _tip(run)) if sealed == step else None


def stage_of(run: RunFolder) -> Stage:
    """That of the last prompt that the run has drawn."""
    return Stage.of(_tip(run))


def hand_to_evaluation(run: RunFolder, evaluation: RunFolder) -> None:
    """Let the job in `evaluation` hold out only what no stage of `run` has trained on. Raises
    ConfigError, OSError."""
    errors, source = list[str](), folder_of(run)
    state = json.loads(StoredRun(run.journal, errors.append).cursor() or "null")
    if errors and len(list(glob(source, "[!.]*"))) > 1:
        raise ConfigError(
            f"{errors[0]}, so it is unknown which prompts the run's stages have trained on; if its "
            "job is running, wait until it has ended"
        )
    if stages.positions_of(state) and stages.file_of(source, stages.name_of(state)).exists():
        shutil.copytree(source, folder_of(evaluation))
        write_atomic(folder_of(evaluation) / _SCORED_RUN, json.dumps(Border(0, state)).encode())


def _tip(run: RunFolder) -> Any:
    return json.loads(StoredRun(run.journal).cursor() or "null")
