"""Decides which errors of the rollout role end the job instead of restarting the role."""

from __future__ import annotations

import asyncio
import contextlib

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.log_tail import last_lines
from torchtitan_rl_ft.base.run_folder import RunFolder, start_count
from torchtitan_rl_ft.base.session_folder import Owner
from torchtitan_rl_ft.base.storage.errors import storage_failure
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.journal.ledger import Ledger
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.rollout.starvation import NothingToLearn, RolloutStalled
from torchtitan_rl_ft.supervisor import fatal
from torchtitan_rl_ft.supervisor.exits import note_of
from torchtitan_rl_ft.task.plugins.loading import describe_error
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
