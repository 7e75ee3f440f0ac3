"""Defines `torchtitan_rl_ft.run`, with which a script runs a job and gets its result."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from torchtitan_rl_ft.cli.api.calling import call
from torchtitan_rl_ft.cli.api.result import RunResult, result_of


def run(
    config_file: str | os.PathLike[str] | None,
    overrides: Mapping[str, Any] | Sequence[str | os.PathLike[str]] | None = None,
) -> RunResult:
    """Run a job as `torchtitan run` does, wait for its end, and return its result.

    The job runs in a child process, with the caller's interpreter, working folder and environment
    variables. You can call this from a script, a notebook or any thread, as often as you like, and
    without a `__main__` guard. Progress goes to `sys.stdout`, and warnings to `sys.stderr`.

    Your rewards run in the calling thread, one call at a time. Environments run in forks of your
    script. Your other functions are copied, with the variables that they use.

    The same call resumes a run that has stopped, and returns the result of a complete one. Give
    each new run its own `job.dump_folder`: a call with other learning keys is refused.

    Args:
        config_file: The job's TOML file, or the name of a shipped one, such as `"rl_ft.toml"`. With
            `None`, the run folder is named after the script, unless `overrides` sets `job.module`.
        overrides: Values that replace the file's. Pass a mapping with dotted keys,
            `{"training.steps": 50}`, or with sections, `{"training": {"steps": 50}}`, or pass
            command-line arguments, `["--training.steps", "50"]`. A mapping can also hold your data
            and functions as objects.

    Returns:
        The job's outcome, metrics and export path. A job that fails or is preempted also returns,
        so check `result.ok`.

    Raises:
        ConfigError: The configuration, the data, the model, the run folder, or one of your
            functions or settings cannot be used. `torchtitan run` exits with 2 in these cases.
            The error is also raised if a broken GPU, an unreachable Hugging Face Hub or the cluster
            prevents the start. Its `exit_code` is then 1, because a later try may work.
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
    return result_of(call("run", ["run"], config_file, overrides))
