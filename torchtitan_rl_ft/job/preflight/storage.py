"""Checks that every node shares the job's folders and has its models."""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import tempfile
from collections.abc import Sequence
from pathlib import Path

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.exit_codes import transient_if
from torchtitan_rl_ft.base.host.storage import sharing_problem, without_locks
from torchtitan_rl_ft.config.loading.file_paths import marked_values
from torchtitan_rl_ft.config.markers import NODE_FOLDER
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections.data import paths_of
from torchtitan_rl_ft.job.preflight.probes import NodeProbe, ask_all

LOCKS = ("flock", "lockf")
"""The supervisor's kind and the journal's. Either keeps a second job out, and some file systems
share only one of them between hosts."""


async def run_folder_problem(resolved: Resolved, probes: Sequence[NodeProbe]) -> str | None:
    """Say why the nodes do not share the run folder or its checkpoints, or return None.

    A folder of the same name proves nothing, so each node must write into a new one that the head
    has made.
    """
    run = resolved.run_folder.path
    problem = sharing_problem(run)
    if problem:
        return problem
    folders = {"job.dump_folder": run}
    if resolved.get("checkpoint.enable"):
        folders["checkpoint.folder"] = run / resolved.get("checkpoint.folder")
    for key, folder in folders.items():
        existing = next(path for path in (folder, *folder.parents) if os.path.isdir(path))
        try:
            nonce = tempfile.TemporaryDirectory(
                prefix=".preflight-", dir=existing, ignore_cleanup_errors=True
            )
        except OSError as e:
            return f"this host cannot write to {existing} ({e.strerror}): change {key}"
        with nonce:
            problem = await ask_all(probes, write_problem, Path(nonce.name), folder, key)
            if problem:
                return problem
            if folder == run:
                problem = await _try_locks(probes, Path(nonce.name), run)
            if problem:
                return problem
    return None


async def _try_locks(probes: Sequence[NodeProbe], nonce: Path, run: Path) -> str | None:
    """Take the locks on the head, and check that no node can take them too."""
    with contextlib.ExitStack() as held:
        try:
            _lock(held, nonce, shared=False)
        except OSError as e:
            return without_locks(run, e.strerror)
        return await ask_all(probes, lock_problem, nonce, run)


def lock_problem(nonce: Path, run: Path) -> str | None:
    """On a node: report a problem if the locks that the head holds in `nonce` can be taken here."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as held:
        if _lock(held, nonce, shared=True):  # so that only the head can be in the way
            return without_locks(run, "a lock that the head holds can be taken there")
    return None


def _lock(held: contextlib.ExitStack, nonce: Path, *, shared: bool) -> bool:
    opened = {kind: held.enter_context((nonce / kind).open("a+b")) for kind in LOCKS}
    return all(files.lock(opened[kind], shared=shared, posix=kind == "lockf") for kind in LOCKS)


def write_problem(nonce: Path, folder: Path, key: str) -> str | None:
    """On a node: write into the head's new folder `nonce`, and say why that fails."""
    try:
        (nonce / secrets.token_hex(8)).write_bytes(b"\n")
    except (FileNotFoundError, NotADirectoryError):
        return (
            f"{folder} is not the folder that the head sees: set {key} to shared storage that "
            "every node mounts at the same path"
        )
    except OSError as e:
        return transient_if(
            e.errno in (errno.EIO, errno.ESTALE),
            f"{folder} cannot be written ({e.strerror}): mount it read-write, and run Ray as the "
            "user who runs this command",
        )
    return None


async def model_problem(resolved: Resolved, probes: Sequence[NodeProbe]) -> str | None:
    """Say which node lacks a file of a model that the job names, or return None.

    A copy on each node will do. Hub models and the tiny model are put into the run folder.
    """
    for path, key, table in marked_values(resolved.values, NODE_FOLDER):
        for name in filter(os.path.isdir, paths_of(table[key.name])):
            folder = Path(name).absolute()
            problem = await ask_all(probes, copy_problem, folder, file_sizes(folder), path)
            if problem:
                return problem
    return None


def file_sizes(folder: Path) -> dict[str, int]:
    files = (path for path in folder.glob("[!.]*") if path.is_file() and os.access(path, os.R_OK))
    return {path.name: path.stat().st_size for path in sorted(files)}


def copy_problem(folder: Path, sizes: dict[str, int], key: str) -> str | None:
    """On a node: compare the files of `folder` with the head's `sizes`."""
    own = file_sizes(folder) if os.access(folder, os.R_OK | os.X_OK) else {}
    for name, size in sizes.items():
        if own.get(name) != size:
            state = "differs from the head's" if name in own else "is missing or unreadable"
            return (
                f"{folder / name} {state}: put the model ({key}) on shared storage, or copy it "
                "to the same path on every node"
            )
    return None
