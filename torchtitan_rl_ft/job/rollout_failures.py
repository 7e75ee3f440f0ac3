"""What an error of the rollout role means for its job, and for the run's next one.

An error that a restart would repeat ends the job. If it comes from the user's code, the next job
may have other code there without counting as another experiment.
"""

from __future__ import annotations

import asyncio
import contextlib
import traceback
from collections.abc import Generator

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.log_tail import last_lines
from torchtitan_rl_ft.base.run_folder import RunFolder, start_count
from torchtitan_rl_ft.base.session_folder import Owner
from torchtitan_rl_ft.base.storage.errors import storage_failure
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import experiment, user_code
from torchtitan_rl_ft.journal.ledger import Ledger
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.rollout.starvation import NothingToLearn, RolloutStalled
from torchtitan_rl_ft.supervisor import fatal
from torchtitan_rl_ft.supervisor.exits import note_of
from torchtitan_rl_ft.task.plugins.failures import wrapped
from torchtitan_rl_ft.task.plugins.loading import describe_error
from torchtitan_rl_ft.task.plugins.retries import CallsKeepFailing
from torchtitan_rl_ft.task.plugins.sources import is_users
from torchtitan_rl_ft.task.plugins.workers.process import WorkerRefused
from torchtitan_rl_ft.weights.export.writer import ExportError

POLL_S = 0.5


def end_job_if_deterministic(folder: RunFolder, error: Exception, step: int) -> None:
    """End the job if a restart of the rollout role would only meet `error` again.

    That is so if the error's type says so, or if the previous start of the role met the same error
    at the same step. Otherwise the error is noted for the next start. I/O errors may pass, so they
    are always retried.
    """
    note = note_of(folder, Owner.from_environment(), ".rollout_error.json")
    if note is None or storage_failure(error):
        return
    message = (
        str(error)
        if isinstance(error, ConfigError | RolloutStalled | ImageLost | ExportError)
        else describe_error(error)
    )
    io_error = isinstance(error, OSError) or isinstance(error.__cause__, OSError)
    repeated = not io_error and note.read() == (step, message)
    if repeated or isinstance(error, ConfigError | NothingToLearn | ImageLost | ExportError):
        code = error.exit_code if isinstance(error, ConfigError) else ExitCode.FAILED
        may_pass = isinstance(error, ConfigError) and code == ExitCode.FAILED
        cause = f"{fatal.NOT_NOW if may_pass else ''}rollout: {message}"
        log = folder.log_file("rollout", start_count())
        trace = last_lines(log) if repeated else []
        fatal.declare(folder, code, "\n".join([cause, f"log: {log}", *trace]))
    else:
        with contextlib.suppress(OSError):
            note.write(step, message)


async def stop_trainers_when_fatal(folder: RunFolder, ledger: Ledger) -> None:
    """Wait until any role has declared the job's end, and then fail the ledger, which tells the
    trainers."""
    while (found := fatal.declared(folder)) is None:
        await asyncio.sleep(POLL_S)
    ledger.fail(found.cause)


@contextlib.contextmanager
def noting_failed_code(job: Resolved) -> Generator[None]:
    """Note in which of the user's code the block fails, because the next job may have mended it.

    A role that starts again withdraws the note of its predecessor.
    """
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
