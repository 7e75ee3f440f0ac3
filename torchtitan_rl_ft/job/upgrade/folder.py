"""Rewrites a run folder in this release's format.

Each step replaces whole files, and finds nothing to do the second time. The configuration comes
last, because it has the format number. So the next call completes an upgrade that was killed.
"""

from __future__ import annotations

from collections.abc import Callable

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.run_format import FORMAT
from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config import stored
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.upgrade import evaluations, records

STEPS: dict[Callable[[Resolved], None], int] = {
    evaluations.leave_note: 2,
    records.plugin_history: 2,
    records.trainer_memory: 2,
    records.wandb_id: 2,
}
"""With the format that each leads to. Each gets the run's last job, as `configuration.py` converts
it."""


def is_due(run: RunFolder) -> bool:
    """Whether the folder holds a run of an earlier format. Raises OSError, and ConfigError if its
    format is newer."""
    try:
        return stored.as_stored(run.resolved_config)["format"] < FORMAT
    except (FileNotFoundError, NotADirectoryError, ValueError):  # its readers report damage
        return False


def upgrade(run: RunFolder) -> None:
    """Convert the run in place, if that is due. The caller holds the run folder's lock. Raises
    ConfigError, OSError."""
    if not is_due(run):
        return
    job = Resolved.read(run.path, only_to_look=True)
    if job.sections.data.has_rows and StoredRun(run.journal).was_used():
        StoredRun(run.journal, _refuse).cursor()  # or the run would lose the keys of its data
    data = stored.read(run.resolved_config)
    found = stored.as_stored(run.resolved_config)["format"]
    for step, later in STEPS.items():
        if found < later:
            step(job)
    files.write_atomic(run.resolved_config, stored.encoded(data))


def _refuse(problem: str) -> None:
    raise ConfigError(f"{problem}: restore the journal, or set job.dump_folder to another folder")
