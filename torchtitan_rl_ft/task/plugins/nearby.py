"""Lists the Python files in and below the folders of the user's code, at a bounded cost.

Such a folder may be a home folder. The search therefore goes on only through folders that have a
Python file of their own, which a virtual environment, a run folder and most data sets do not.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Callable, Iterable

MAX_FILES, MAX_FOLDERS = 300, 1000
MAX_BYTES = 1_000_000
MAX_ENTRIES = 1000
"""A folder with more entries is taken for data, unless the code itself is in it."""


def files_near(files: Iterable[str], is_users: Callable[[str, str], bool]) -> list[str]:
    """Return whole folders' files, nearest first, and `files` among them. A folder that does not
    fit is left out, with those below it. `is_users` gets a folder's path and name."""
    given = dict.fromkeys(map(os.path.dirname, files))
    folders, found = list(given), list[str]()
    seen = set(map(os.path.realpath, given))
    for folder in itertools.islice(folders, MAX_FOLDERS):  # the list grows
        if folder not in given:
            real = os.path.realpath(folder)
            if real in seen:
                continue
            seen.add(real)
        with contextlib.suppress(OSError):
            entries = _entries(folder, None if folder in given else MAX_ENTRIES)
            own = [e for e in entries if e.name.endswith(".py") and os.path.isfile(e)]
            if own and len(found) + len(own) <= MAX_FILES:
                found += [e.path for e in own if e.stat().st_size <= MAX_BYTES]
                folders += [e.path for e in entries if _is_folder(e) and is_users(e.path, e.name)]
    return found


def _is_folder(entry: os.DirEntry[str]) -> bool:
    """Only a link costs a look-up, and one that cannot be followed is no error."""
    return os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()


def _entries(folder: str, most: int | None) -> list[os.DirEntry[str]]:
    """Those that are not hidden, by name. Empty if the folder has more than `most`."""
    with os.scandir(folder) as listing:
        entries = list(itertools.islice(listing, most and most + 1))
    if most and len(entries) > most:
        return []
    return sorted((e for e in entries if not e.name.startswith(".")), key=lambda e: e.name)
