"""Where weight servers keep their memory, and how it is reclaimed after they die.

The layout is MEMORY_FOLDER/torchtitan_rl_ft-UID/SESSION/SERVER/. The reaper imports this module,
so it uses only the standard library.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
from pathlib import Path

from torchtitan_rl_ft.run_folder import ProcessId

LOCK_FILE = "lock"
OWNER_FILE = "owner.json"


def user_memory(memory_folder: str) -> Path:
    """The folder of all sessions of this user."""
    return Path(memory_folder) / f"torchtitan_rl_ft-{os.getuid()}"


def remove_leftovers(memory: Path) -> None:
    """Remove every server folder in a `user_memory` whose server and owner are both dead."""
    for folder in memory.glob("*/*/"):
        if _is_abandoned(folder):
            shutil.rmtree(folder, ignore_errors=True)
            with contextlib.suppress(OSError):  # the session has other servers
                folder.parent.rmdir()
    with contextlib.suppress(OSError):
        memory.rmdir()


def _is_abandoned(folder: Path) -> bool:
    try:
        owner = ProcessId(**json.loads((folder / OWNER_FILE).read_text()))
        with open(folder / LOCK_FILE, "rb") as lock:
            return not owner.alive() and try_lock(lock.fileno())
    except (OSError, ValueError, TypeError):
        return False  # it is being created or removed


def try_lock(fd: int) -> bool:
    """Lock a file for as long as `fd` is open. False if another process holds the lock."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
