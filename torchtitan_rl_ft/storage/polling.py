"""Reads for loops that poll several times a second. `pathlib` and Python's file objects cost many
times as much as the system calls behind them."""

from __future__ import annotations

import os
from pathlib import Path


def read_small(path: str | Path) -> bytes:
    """Like `Path.read_bytes`. Raises OSError."""
    fd, data = os.open(path, os.O_RDONLY), b""
    try:
        while more := os.read(fd, 16384):
            data += more
        return data
    finally:
        os.close(fd)


def names_in(folder: str | Path, prefix: str = "") -> list[str]:
    """The sorted names with this prefix. As in `Path.glob`, a folder that is missing or forbidden
    is empty. Raises OSError."""
    try:
        return sorted([name for name in os.listdir(folder) if name.startswith(prefix)])
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return []
