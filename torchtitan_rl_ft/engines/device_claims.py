"""Claims of colocated trainer ranks on the device memory that they share with engines.

A claim is a lock on a file named after the rank. The kernel drops it when the process ends, so a
killed rank leaves no claim, and a restarted serving role sees all that exist.
"""

from __future__ import annotations

import os
from pathlib import Path

from torchtitan_rl_ft import files
from torchtitan_rl_ft.run_folder import RunFolder


class DeviceClaim:
    """The claim of one rank. `acquire` and `release` may be repeated. Raises OSError."""

    def __init__(self, run: RunFolder, name: str) -> None:
        _folder(run).mkdir(parents=True, exist_ok=True)
        self._fd = os.open(_folder(run) / name, os.O_RDWR | os.O_CREAT, 0o644)

    def acquire(self) -> None:
        # Shared, because the rank's previous process may still be exiting.
        files.lock(self._fd, shared=True, wait=True)

    def release(self) -> None:
        files.unlock(self._fd)


def claimants(run: RunFolder) -> list[str]:
    """The names of the ranks that hold a claim. Raises OSError."""
    return sorted(path.name for path in _folder(run).glob("*") if _is_locked(path))


def _is_locked(path: Path) -> bool:
    with path.open("r+b") as file:
        if not files.lock(file):
            return True
        files.unlock(file)
        return False


def _folder(run: RunFolder) -> Path:
    return run.path / "device_claims"
