"""The function `torchtitan_rl_ft.run`."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.api import job_process
from torchtitan_rl_ft.api.module_state import changed_variables
from torchtitan_rl_ft.api.overrides import Overrides
from torchtitan_rl_ft.api.result import RunResult, result_of
from torchtitan_rl_ft.commands.init import lacks_a_file
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.host.stderr import say
from torchtitan_rl_ft.run_folder import is_supervised


def run(
    config_file: str | os.PathLike[str] | None,
    overrides: Mapping[str, Any] | Sequence[str | os.PathLike[str]] | None = None,
) -> RunResult:
    """Run a job as `torchtitan run` does, wait for its end, and return its result.

    The job runs in a child process, with the caller's interpreter, working folder and environment
    variables. You can call this from a script, a notebook or any thread, as often as you like, and
    without a `__main__` guard. Progress goes to `sys.stdout`, and warnings to `sys.stderr`.

    With `recovery.auto_continue_train`, the same call resumes a run that has stopped. Give each new
    run its own `job.dump_folder`.

    Args:
        config_file: The job's TOML file, or the name of a shipped one, such as `"rl_ft.toml"`. With
            `None`, the job gets the layout and recovery of `torchtitan init`, and a run folder that
            is named after the script, unless `overrides` sets `job.module`.
        overrides: Values that replace the file's. Pass a mapping with dotted keys,
            `{"training.steps": 50}`, or with sections, `{"training": {"steps": 50}}`, or pass
            command-line arguments, `["--training.steps", "50"]`. A mapping can also hold your data
            and functions as objects.

    Returns:
        The job's outcome, metrics and export path. A job that fails or is preempted also returns,
        so check `result.ok`.

    Raises:
        ConfigError: The configuration, the data, the model, the run folder or one of your functions
            cannot be used. `torchtitan run` exits with 2 in these cases.
        KeyboardInterrupt: You pressed Ctrl-C or interrupted the notebook. The job has stopped.

    Example:
        ```python
        import torchtitan_rl_ft

        for lr in (1e-3, 3e-3):
            overrides = {"optimizer.lr": lr, "job.dump_folder": f"outputs/lr-{lr}"}
            result = torchtitan_rl_ft.run("rl_ft.toml", overrides)
            print(lr, result.evaluations[-1]["reward"] if result.ok else result.cause)
        ```
    """
    if job_process.IN_JOB_ENV in os.environ or is_supervised():
        raise ConfigError(
            "run() was called inside a job, probably by a file that the job imports. Put that call "
            'under `if __name__ == "__main__":`, or move your functions to another file'
        )
    if not isinstance(config_file, str | os.PathLike | None):
        raise ConfigError(
            f"config_file must be the path of a TOML file, got {type(config_file).__name__}: "
            "pass values as the second argument"
        )
    given = Overrides(overrides)
    file = None if config_file is None else os.fspath(config_file)
    if file is None and not given.values:
        raise ConfigError("no job was given: pass a TOML file, or keys as the second argument")
    if lacks_a_file(file, given.values):
        given.values.setdefault("job.dump_folder", f"./outputs/{_script_name()}")
    if changed := list(changed_variables(given.objects.modules)):
        say(
            "warning: the job imports your modules afresh, and will not see this process's value "
            f"of {', '.join(changed)}. Set it in its file, pass it with functools.partial, or call "
            "cloudpickle.register_pickle_by_value(module)"
        )
    with given.objects.stored() as objects:
        state = job_process.run_to_end(file, given.values, given.objects.packaged, objects)
    if state["exit_code"] == ExitCode.CONFIG:
        late = "\n    ".join([state["cause"], *state.get("detail", [])])  # found by a role
        raise ConfigError(state.get("problems") or late)
    return result_of(state)


def _script_name() -> str:
    """Tells the calling script or notebook from the others that run in this folder."""
    main = vars(sys.modules["__main__"])
    notebook = main.get("__vsc_ipynb_file__") or os.environ.get("JPY_SESSION_NAME", "")
    if not os.path.isfile(main.get("__file__") or ""):
        return Path(notebook).stem if notebook.endswith(".ipynb") else "interactive"
    parts = Path(os.path.relpath(main["__file__"])).with_suffix("").parts
    return "-".join(part for part in parts if part != os.pardir)
