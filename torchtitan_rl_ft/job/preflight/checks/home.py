"""Checks that a job can write its state and caches on this host."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from torchtitan_rl_ft.base import home
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal, warning
from torchtitan_rl_ft.job.preflight.start import Start


def findings(start: Start) -> Iterator[Finding]:
    """Refuse a state folder that cannot be written, and warn of such a cache. A read-only cache may
    hold all that the job needs."""
    state = home.state_home()
    if not _is_writable(state):
        variable = "XDG_STATE_HOME" if os.environ.get("XDG_STATE_HOME") else "HOME"
        yield refusal(
            f"{state} cannot be written, so the job cannot keep its session and secret: set "
            f"{variable} to a writable folder"
        )
    # Most compilers of kernels write below HOME, whatever XDG_CACHE_HOME says.
    stuck = []
    for name in ("HOME", "XDG_CACHE_HOME", "HF_HOME"):
        folder = os.environ.get(name)
        if folder and not _is_writable(Path(folder)):
            stuck.append(f"{name}={folder}")
    if stuck:
        yield warning(
            f"nothing can be downloaded or compiled into {', '.join(stuck)}: name a writable "
            "folder, unless this one holds all that the job needs"
        )


def _is_writable(folder: Path) -> bool:
    """Whether this user may create files in `folder`, which need not exist. Storage that fails
    counts as writable, because the job waits for it."""
    folder = Path(os.path.expanduser(folder)).absolute()
    for path in (folder, *folder.parents):
        try:
            return stat.S_ISDIR(path.stat().st_mode) and os.access(path, os.W_OK | os.X_OK)
        except OSError as e:
            if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.EACCES):
                return True
    return False
