"""Checkpoint folders and their marker, `commit.json`.

The marker is written last, and a checkpoint is complete only if it has every file that the marker
lists. Folder names and tracker files are not trusted.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.base.files import fsync_dir, lock_if_supported, write_atomic
from torchtitan_rl_ft.base.host.storage import refresh
from torchtitan_rl_ft.base.liveness import progress
from torchtitan_rl_ft.base.storage.errors import storage_failure
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.journal.protocol import BatchRef, CheckpointRef

MARKER = "commit.json"
INDEX = ".metadata"
"""DCP's list of the tensors."""

DOWNLOADED = ".downloaded"
FORMAT = 1

NOT_PINNABLE = (
    "checkpoint.async_mode = async_with_pinned_mem copies from an accelerator, and this "
    "machine has none: set it to async"
)


class CheckpointUnusable(Exception):
    """The checkpoint is intact, but this run cannot resume from it. The user must decide."""


class CheckpointDamaged(Exception):
    """A file does not match the marker. An older checkpoint may be intact."""


@dataclass(frozen=True)
class FileMark:
    bytes: int
    sha256: str


@dataclass(frozen=True)
class Marker:
    """The content of `commit.json`.

    `token` is the history id. `batch` has the id and digest of the last trained batch (None at step
    0). `policy_version` is the newest policy that was published when the save began. `layout` has
    the parallel degrees, the number of replica groups and the micro-batch size. `by_time` says that
    the step was saved only because of recovery.checkpoint_interval_in_mins.
    """

    step: int
    token: str
    model: str
    batch: Mapping[str, Any] | None = None
    policy_version: int | None = None
    torchft: Mapping[str, int] = field(default_factory=dict)
    layout: Mapping[str, int] = field(default_factory=dict)
    parts: Sequence[str] = ()
    files: Mapping[str, FileMark] = field(default_factory=dict)
    by_time: bool = False


def folder_name(step: int, history_id: str) -> str:
    """Includes the history id, so that a late writer of another history cannot interfere. On a
    cluster, a second writer of the same version appends a suffix."""
    return f"step-{step}-{history_id[:8]}"


def mark_files(path: Path, names: Iterable[str]) -> dict[str, FileMark]:
    """Size and SHA-256 of files in the checkpoint folder."""
    marks = {}
    for name in names:
        with open(path / name, "rb") as f:
            digest = hashlib.sha256()
            while piece := f.read(1 << 20):
                digest.update(piece)
                progress.advance()
            marks[name] = FileMark(f.tell(), digest.hexdigest())
    return marks


def file_names(path: Path) -> list[str]:
    """All files of a checkpoint except its marker."""
    found = (
        f for f in glob(path, "**/*") if f.is_file() and not f.name.startswith((MARKER, ".commit"))
    )
    return sorted(str(f.relative_to(path)) for f in found)


def write_marker(path: Path, marker: Marker) -> None:
    """Declare the checkpoint folder complete."""
    for folder in (path, path.parent):
        patiently(folder, partial(fsync_dir, folder))
    write_atomic(path / MARKER, json.dumps({"format": FORMAT, **asdict(marker)}).encode())


def mark_downloaded(folder: Path) -> None:
    """The checkpoints below `folder` may come from a mirror, so their pickles are not trusted."""
    folder.mkdir(parents=True, exist_ok=True)
    write_atomic(folder / DOWNLOADED, b"")


def is_downloaded(checkpoint: Path) -> bool:
    folders = checkpoint.parent, *checkpoint.resolve().parents[:2]  # it may be set aside
    return any((folder / DOWNLOADED).exists() for folder in folders)


def read_marker(path: Path) -> Marker:
    """Raises FileNotFoundError, ValueError (damaged), CheckpointUnusable (unknown format)."""
    try:
        data = msgspec.json.decode((path / MARKER).read_bytes(), type=dict)
        if data.get("format") != FORMAT:
            raise CheckpointUnusable(
                f"checkpoint {path} is not of format {FORMAT}, which this version reads: resume "
                "with the version that wrote it, or start in another job.dump_folder with "
                "checkpoint.initial_load_path set to it"
            )
        return msgspec.convert({"files": None, **data}, Marker)  # `files` is required on disk
    except msgspec.DecodeError as e:
        raise ValueError(f"{MARKER} is damaged: {e}") from e


@contextlib.contextmanager
def reading(checkpoint: Path) -> Generator[None]:
    """Keep trainers from removing the checkpoint, if its file system has locks.

    Raises FileNotFoundError when it has no marker.
    """
    with open(checkpoint / MARKER, "rb") as marker:
        lock_if_supported(marker, shared=True, wait=True)
        yield


def flaw(path: Path, step: int, history_id: str) -> str | None:
    """Why the folder is not a complete checkpoint of this version, or None.

    This checks only names and sizes. `damage` checks the contents before they are loaded.
    """
    return patiently(path, lambda: _flaw(path, step, history_id))


def _flaw(path: Path, step: int, history_id: str) -> str | None:
    refresh(path.parent, path)
    if not path.is_dir():
        return "the folder is gone"
    try:
        marker = read_marker(path)
    except FileNotFoundError:
        return f"no {MARKER}: it was not finished"
    except ValueError:
        return f"{MARKER} is damaged"
    except CheckpointUnusable:
        return None  # fail with an explanation on loading, rather than silently use an older one
    if (marker.step, marker.token) != (step, history_id):
        return f"{MARKER} belongs to step {marker.step} of another history"
    for name, mark in marker.files.items():
        file = path / name
        if not file.is_file():
            return f"{name} is missing"
        if file.stat().st_size != mark.bytes:
            return f"{name} has {file.stat().st_size} bytes, not {mark.bytes}"
    return None


def damage(path: Path, files: Mapping[str, FileMark]) -> str | None:
    """Describe the first of `files` whose content has changed; None if all are intact."""
    for name, mark in files.items():
        try:
            found = _mark_of(path, name)
        except OSError as e:
            return f"{name} cannot be read: {e.strerror}"
        if found != mark:
            return f"{name} is not what was written: its SHA-256 differs"
    return None


def _mark_of(path: Path, name: str) -> FileMark:
    """One unreadable file is damage. If the marker is unreadable too, the storage has failed."""
    try:
        return mark_files(path, [name])[name]
    except OSError as e:
        if not storage_failure(e):
            raise
    patiently(path, (path / MARKER).read_bytes)
    return mark_files(path, [name])[name]


@dataclass(frozen=True)
class CheckpointFolder:
    """A `step-*` folder. `token` (the history id) and `batch` come from its marker; both are None
    if that cannot be read."""

    step: int
    token: str | None
    path: str
    batch: BatchRef | None = None
    by_time: bool = False

    @property
    def name(self) -> str:
        return Path(self.path).name

    @property
    def ref(self) -> CheckpointRef:
        return CheckpointRef(self.step, self.token or "", self.path)

    def recency(self) -> tuple[int, float]:
        """A sort key: the step, then the time at which the marker was written."""
        try:
            return self.step, Path(self.path, MARKER).stat().st_mtime
        except OSError:  # a running job may have just removed it
            return self.step, 0.0


def _batch_of(marker: Mapping[str, Any]) -> BatchRef | None:
    """None at step 0, and for a marker of another format."""
    try:
        return BatchRef(int(marker["batch"]["id"]), str(marker["batch"]["digest"]))
    except (KeyError, TypeError, ValueError):
        return None


def finder(folder: Path, *, all_regular: bool = False) -> Callable[[], list[CheckpointFolder]]:
    """A function that lists the checkpoints in `folder`, complete or not. With `all_regular`, it
    lists saves by time like the others, so that they count towards the number that is kept."""

    def find() -> list[CheckpointFolder]:
        found = []
        for path in glob(folder, "step-*"):
            number = path.name.split("-")[1]
            if not path.is_dir() or not number.isdecimal():
                continue
            refresh(path)
            try:
                data = json.loads(patiently(path, (path / MARKER).read_bytes))
                step, history_id, batch = int(data["step"]), str(data["token"]), _batch_of(data)
                by_time = data.get("by_time") is True and not all_regular
                found.append(CheckpointFolder(step, history_id, str(path), batch, by_time))
            except (OSError, ValueError, KeyError, TypeError):
                found.append(CheckpointFolder(int(number), None, str(path)))
        return found

    return lambda: patiently(folder, find)


def checker(run: Path) -> Callable[[CheckpointRef], str | None]:
    """A function that says why a checkpoint cannot be loaded. Paths may be relative to `run`."""
    return lambda checkpoint: flaw(run / checkpoint.path, checkpoint.step, checkpoint.token)
