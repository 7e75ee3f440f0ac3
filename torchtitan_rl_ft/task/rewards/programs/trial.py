"""Tries the sandbox, so that a host on which it does not work is refused before any work."""

from __future__ import annotations

import tempfile
from dataclasses import replace
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.sections import RLSection
from torchtitan_rl_ft.task.rewards.programs.sandbox import Limits, SandboxFailed, close_idle, run

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

REMEDY = (
    "use Linux 5.13 or newer with Landlock enabled, in a container whose seccomp profile allows "
    "it, or else bubblewrap with user namespaces (docs/reference/rewards.md#code); or set "
    "rl.code_sandbox = false to let the model's programs use your files"
)

_PROGRAM = """
import os, sys, zlib
for folder in filter(os.path.isdir, sys.path):
    os.listdir(folder)
try:
    open(input())
except OSError:
    print("closed")
"""


def limits_of(rl: RLSection) -> Limits:
    return Limits(rl.code_time_s, rl.code_memory_mb, rl.code_sandbox)


def call_timeout_s(resolved: Resolved) -> float:
    """The time limit of a call. It must outlast a program's own limits, on a busy machine too.

    Raises:
        ConfigError: The user's limit would turn a slow program's 0 into a failed call.
    """
    rl = resolved.sections.rl
    total_s = limits_of(rl).total_s
    if resolved.origins["rl.reward_timeout_s"].source is Source.DEFAULT:
        return max(rl.reward_timeout_s, 6 * total_s)
    if rl.reward_timeout_s < 2 * total_s:
        raise ConfigError(
            f"rl.reward_timeout_s = {rl.reward_timeout_s:g} is too short for the reward code, "
            f"whose programs may take {total_s:g} s: a slow one would stop the job instead of "
            f"getting 0. Remove the key, raise it to {2 * total_s:g}, or lower rl.code_time_s"
        )
    return rl.reward_timeout_s


def sandbox_problem(limits: Limits) -> str:
    """Say why right programs would fail, or run without their limits. Empty if neither holds."""
    try:
        with tempfile.NamedTemporaryFile() as private:
            result = run({"source": _PROGRAM}, replace(limits, time_s=10), private.name).result
    except (SandboxFailed, OSError) as e:
        cause = f"{e}; {REMEDY}" if limits.sandboxed else str(e)
    else:
        if result.exit_code:
            cause = "let this user read Python's libraries, or raise rl.code_memory_mb"
        elif limits.sandboxed and not result.stdout:
            cause = f"they could read {private.name}; set TMPDIR to a folder outside Python's"
        else:
            return ""
    finally:
        close_idle()
    return f"the reward code cannot run programs: {cause}"


def require_sandbox(limits: Limits) -> None:
    """Raises ConfigError."""
    problem = sandbox_problem(limits)
    if problem:
        raise ConfigError(problem)
