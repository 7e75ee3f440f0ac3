"""Runs a short program that may hang in a GPU's driver, such as `nvidia-smi`."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence

KILL_WAIT_S = 1.0

_left_behind: dict[tuple[str, ...], subprocess.Popen[str]] = {}


def run_briefly(
    argv: Sequence[str], timeout_s: float, env: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run `argv` and capture its output. Raises OSError, subprocess.TimeoutExpired.

    After its timeout, `subprocess.run` kills the program and waits for it without a limit. This
    function leaves a program behind if SIGKILL cannot end it, and does not start the same command
    again while that lasts.
    """
    earlier = _left_behind.get(tuple(argv))
    if earlier is not None and earlier.poll() is None:
        raise subprocess.TimeoutExpired(argv, timeout_s)
    pipe = subprocess.PIPE
    child = subprocess.Popen(
        argv, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, env=env, errors="replace"
    )
    try:
        out, err = child.communicate(timeout=timeout_s)
    except BaseException:
        child.kill()
        try:
            child.communicate(timeout=KILL_WAIT_S)
        except subprocess.TimeoutExpired:
            _left_behind[tuple(argv)] = child
        raise
    return subprocess.CompletedProcess(argv, child.returncode, out, err)
