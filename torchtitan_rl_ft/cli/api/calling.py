"""Runs a command for a script: what `run`, `preview` and `evaluate` have in common."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.exit_codes import ExitCode, Transient
from torchtitan_rl_ft.base.host import open_files
from torchtitan_rl_ft.base.host.caller import JobState
from torchtitan_rl_ft.base.run_folder import is_supervised
from torchtitan_rl_ft.cli import dispatch
from torchtitan_rl_ft.cli.api import job_process
from torchtitan_rl_ft.cli.api.overrides import Overrides
from torchtitan_rl_ft.cli.commands.init import lacks_a_file
from torchtitan_rl_ft.config.derived.mirror import mirror_of
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.supervisor import fatal, library_env
from torchtitan_rl_ft.task.plugins import objects, script_mark

LOOK_S = 5.0

_preparing = threading.Lock()
"""No thread forks the script while another imports or pickles for its own call."""


def call(
    function: str,
    command: list[str],
    config_file: str | os.PathLike[str] | None,
    overrides: Mapping[str, Any] | Sequence[str | os.PathLike[str]] | None,
) -> JobState:
    """Run `command`, which is its name and options, in a child process. `function` is for messages.
    Raises ConfigError."""
    if job_process.IN_JOB_ENV in os.environ or is_supervised() or objects.serving.get():
        raise ConfigError(
            f"{function}() was called inside a job, probably by a file that the job imports. Put "
            'that call under `if __name__ == "__main__":`, or move your functions to another file'
        )
    library_env.require_one_process("Start the script with `python`")
    if not isinstance(config_file, str | os.PathLike | None):
        raise ConfigError(
            f"config_file must be the path of a TOML file, got {type(config_file).__name__}: "
            "pass values as the second argument"
        )
    file = None if config_file is None else os.fspath(config_file)
    with contextlib.ExitStack() as stack:
        with _preparing:
            open_files.fill_standard()
            given = Overrides(overrides)
            if file is None and not given.values:
                raise ConfigError(
                    "no job was given: pass a TOML file, or keys as the second argument"
                )
            if lacks_a_file(file, given.values):
                given.values.setdefault("job.dump_folder", f"./outputs/{_script_name()}")
            if command[0] != "eval" or not os.path.isdir(file or ""):
                is_old = functools.partial(_may_need_bytecode, file, given.values)
                served = given.objects.served(_job(file, given.values), is_old)
                folder, hosts = stack.enter_context(served)
            elif given.objects.has_any:
                raise ConfigError(
                    f"{file} is a run folder, which has its own code. To use the script's, pass "
                    "the job as you do to run(), and the checkpoint as step=N"
                )
            else:
                folder, hosts = "", job_process.Hosts()
        packaged = given.objects.packaged
        state = job_process.run_to_end(file, given.values, packaged, folder, command, hosts)
    problems, code = state.get("problems"), state["exit_code"]
    if problems or code == ExitCode.CONFIG or state["cause"].startswith(fatal.NOT_NOW):
        late = "\n    ".join([state["cause"], *state.get("detail", [])])  # found by a role
        raise ConfigError(map(str if code == ExitCode.CONFIG else Transient, problems or [late]))
    return state


def _job(file: str | None, values: dict[str, Any]) -> Resolved | None:
    """This avoids the run folder, whose storage may fail."""
    with tempfile.TemporaryDirectory() as empty, contextlib.suppress(ConfigError):
        return dispatch.job_of(file, values | {"job.dump_folder": empty})
    return None  # the command reports that error


def _may_need_bytecode(file: str | None, values: dict[str, Any]) -> bool:
    """True in doubt. Only the job waits for storage that fails, so a thread looks at the run."""
    found = [True]

    def look() -> None:
        with contextlib.suppress(ConfigError, OSError):
            job = dispatch.job_of(file, values)
            found[0] = script_mark.may_need_bytecode(job.run_folder, bool(mirror_of(job)))

    thread = threading.Thread(target=look, name="run-folder", daemon=True)
    thread.start()
    thread.join(LOOK_S)
    return found[0]


def _script_name() -> str:
    """Tells the calling script or notebook from the others that run in this folder."""
    main = vars(sys.modules["__main__"])
    notebook = main.get("__vsc_ipynb_file__") or os.environ.get("JPY_SESSION_NAME", "")
    if not os.path.isfile(main.get("__file__") or ""):
        return Path(notebook).stem if notebook.endswith(".ipynb") else "interactive"
    parts = Path(os.path.relpath(main["__file__"])).with_suffix("").parts
    return "-".join(part for part in parts if part != os.pardir)
