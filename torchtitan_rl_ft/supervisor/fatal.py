"""The error that ends a supervised job, as a file that every role can read.

Any role may declare it. The supervisor then restarts nothing, and each trainer group saves its
last commit. It is a file because the ledger may be the part that failed.
"""

from __future__ import annotations

import contextlib
import json
from dataclasses import asdict, dataclass

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage import pause

FILE = ".fatal.json"

NOT_NOW = "the job cannot start now: "
"""Begins the cause if a role refuses the job for a transient problem. The job exits with FAILED,
and the Python API raises ConfigError, as for any refusal."""


@dataclass(frozen=True)
class Fatal:
    exit_code: int
    cause: str


def declare(folder: RunFolder, exit_code: int, cause: str) -> bool:
    """An earlier declaration stays. Returns False if the file cannot be written."""
    with contextlib.suppress(OSError):
        if declared(folder) is None:
            write_atomic(folder.live / FILE, json.dumps(asdict(Fatal(exit_code, cause))).encode())
        return True
    return False


def declared(folder: RunFolder) -> Fatal | None:
    with pause.skippable():
        content = read_if_exists(folder.live / FILE)
        if content is not None:
            return Fatal(**json.loads(content))
    return None


def clear(folder: RunFolder) -> None:
    with pause.skippable():
        (folder.live / FILE).unlink(missing_ok=True)
