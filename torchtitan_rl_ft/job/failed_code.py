"""Notes the user's code in which the rollout role fails. The next job may have mended it."""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Generator

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import experiment, user_code
from torchtitan_rl_ft.task.plugins.failures import wrapped
from torchtitan_rl_ft.task.plugins.retries import CallsKeepFailing
from torchtitan_rl_ft.task.plugins.sources import is_users
from torchtitan_rl_ft.task.plugins.workers.process import WorkerRefused


@contextlib.contextmanager
def noting(job: Resolved) -> Generator[None]:
    """A role that starts again withdraws the note of its predecessor."""
    _note(job, None)
    try:
        yield
    except Exception as e:
        _note(job, _failed_in(job, e))
        raise


def _note(job: Resolved, failed: list[str] | None) -> None:
    with contextlib.suppress(OSError, ConfigError):  # a mended reward then needs allow_changes
        experiment.note_failure(job.run_folder, failed)


def _failed_in(job: Resolved, error: Exception) -> list[str] | None:
    """An error of a worker carries its plug-ins, and one of this process has the user's frames."""
    errors = list(wrapped(error))
    of_workers = [e for e in errors if isinstance(e, CallsKeepFailing | WorkerRefused)]
    frames = (frame for e in errors for frame, _ in traceback.walk_tb(e.__traceback__))
    files = {frame.f_code.co_filename for frame in frames}
    found = {file for file in files if file.endswith(".py") and is_users(file)}
    by_key = user_code.with_libraries(job)
    for name in (name for e in of_workers for name in e.plugins):
        found.update(spec.key for spec in by_key.get(name, [PluginSpec.parse(name)]) if spec.key)
    return sorted(found) if found or of_workers else None
