"""Runs a short program that may hang in a GPU's driver, such as `nvidia-smi`."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Mapping, Sequence

KILL_WAIT_S = 1.0


def run_briefly(
    argv: Sequence[str], timeout_s: float, env: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run `argv` and capture its output. Raises OSError, subprocess.TimeoutExpired.

    After its timeout, `subprocess.run` kills the program and waits for it without a limit. This
    function leaves a program behind if SIGKILL cannot end it.
    """
    pipe = subprocess.PIPE
    child = subprocess.Popen(
        argv, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, env=env, errors="replace"
    )
    try:
        out, err = child.communicate(timeout=timeout_s)
    except BaseException:
        child.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.communicate(timeout=KILL_WAIT_S)
        raise
    return subprocess.CompletedProcess(argv, child.returncode, out, err)
