"""Lasting folders for the compilers of GPU kernels that would otherwise cache in TMPDIR.

That folder ends with an engine, and under many schedulers with the job. SGLang moves the caches of
its other compilers to ~/.cache/sglang by itself.
"""

from __future__ import annotations

import os
import socket
import tempfile

from torchtitan_rl_ft.base.home import cache_home

FOLDERS = {
    "CUTE_DSL_CACHE_DIR": "cute",
    "QUACK_CACHE_DIR": "quack",
    "TORCHINDUCTOR_CACHE_DIR": "inductor",  # with its Triton kernels, and their tuning
}


def variables(*, on_cluster: bool) -> dict[str, str]:
    """The variables to add on this host. One that the user has set stays, and so does a compiler's
    default if the cache cannot be written.

    The nodes of a cluster may share their home. Each gets its own folders, because on NFS a file
    that one node replaces goes stale for another that is reading it.
    """
    root = cache_home() / "kernels" / (socket.gethostname() if on_cluster else "")
    found = {}
    for name, folder in FOLDERS.items():
        if not _is_users(os.environ.get(name, "")):
            try:
                (root / folder).mkdir(parents=True, exist_ok=True)
            except OSError:
                continue
            if os.access(root / folder, os.W_OK):
                found[name] = str(root / folder)
    return found


def _is_users(value: str) -> bool:
    """A process that imports torch's compiler exports its default, and the job inherits that."""
    inductors = os.path.join(tempfile.gettempdir(), "torchinductor_")
    return bool(value) and not value.startswith(inductors)
