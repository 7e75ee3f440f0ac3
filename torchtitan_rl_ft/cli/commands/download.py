"""`torchtitan download`: makes a run folder from a mirror, which it only reads."""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.unread_output import ignore_broken_pipe
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.derived.mirror import KEY, normalized
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job import run_lock
from torchtitan_rl_ft.job.mirror import lasting
from torchtitan_rl_ft.job.mirror.download import Download, newest_whole, staging_folder
from torchtitan_rl_ft.job.mirror.manifest import Manifest
from torchtitan_rl_ft.job.mirror.store import Store
from torchtitan_rl_ft.job.rollback.target import spans


def main(mirror: str, run: RunFolder, step: int | None) -> int:
    """Raises ConfigError."""
    url = normalized(mirror, "MIRROR")
    if not url:
        raise ConfigError(f"MIRROR is empty: name the job's {KEY}")
    store = Store(url)

    def download(held: Manifest) -> None:
        older = lasting.before(store, held)
        steps = spans([*older, held.step])
        if step not in (None, held.step, *older):
            raise ConfigError(
                f"the mirror {url} has no checkpoint of step {step}. Possible steps: {steps}"
            )
        back = None if step is None else older.get(step)
        with run_lock.exclusive(run):
            _require_unused(run)
            Download.without_job(store, held, run, back).run()
        command = ["torchtitan", "run", "--run-folder", str(run.path)]
        rows = [
            ("done", f"{run.path} has the checkpoint of step {(back or held).step}"),
            ("mirror", f"{url} has these checkpoints: {steps}"),
            ("continue", shlex.join(command)),
        ]
        if back:
            rows.append(("", f"That job has no mirror. One that names {url} rolls it back."))
        with ignore_broken_pipe():
            print("\n".join(f"{label:<11}{text}" for label, text in rows), flush=True)

    try:
        _require_unused(run)
        newest_whole(store, download)
    except OSError as e:
        print(f"torchtitan: error: {e}. The same command continues the download", file=sys.stderr)
        return ExitCode.FAILED
    return ExitCode.DONE


def _require_unused(run: RunFolder) -> None:
    """An unfinished download may be there."""
    file = next(filter(Path.is_file, (run.path, *run.path.parents)), None)
    if file:
        raise ConfigError(f"{file} is not a directory: name a new or empty folder")
    is_unfinished = staging_folder(run).path.exists() and not run.journal.exists()
    if run.path.exists() and set(os.listdir(run.path)) - {run_lock.LOCK_FILE} and not is_unfinished:
        raise ConfigError(f"{run.path} is not empty: name a new or empty folder")
