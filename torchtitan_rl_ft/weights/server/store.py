"""Manages a weight server's buffers, each a model folder in shared memory for one version.

A buffer starts as an *upload* that belongs to one writer, under an id that is never used again. It
becomes a *copy* of a version when the writer commits it. A copy that is no longer needed is
*recycled*: its allocated memory is reused for a new buffer. The server's routes (app.py) call this
module.

Two rules keep writers from corrupting the weights that engines load:

* Every writer gets a buffer of its own, even if two of them write the same version.
* Only a committed buffer is recycled. An abandoned upload is deleted instead, so a frozen writer
  that resumes writes into a file that nobody can open.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import secrets
import shutil
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from pathlib import Path

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.rpc import RouteRefusal
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.weights.chunk_set import ChunkSet
from torchtitan_rl_ft.weights.folder import copy_assets
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE, Range
from torchtitan_rl_ft.weights.manifest import (
    HASH_THREADS,
    MANIFEST_FILE,
    Manifest,
    WeightsInvalid,
    read_manifest,
)
from torchtitan_rl_ft.weights.server.leftovers import (
    LOCK_FILE,
    OWNER_FILE,
    remove_leftovers,
)
from torchtitan_rl_ft.weights.server.memory import MappedFile
from torchtitan_rl_ft.weights.server.messages import MISMATCH, Copy

logger = logging.getLogger(__name__)

OPEN_UPLOADS = 2
"""The most uploads that are open at once. Opening another one deletes the oldest.

With two, a group can take over a publish without destroying the upload of a group that is merely
slow.
"""

LOCK_TIMEOUT_S = 5.0
"""How long a new server process waits for the previous one to release the folder's lock."""

COMMITTED_FILE = ".committed"
"""This file marks the folder of a buffer that has been committed.

After a restart, the server no longer knows which chunks an incomplete copy holds. The mark shows
that nobody is writing into that buffer, so the buffer's memory can be reused for another version.
"""


class UnknownBuffer(RouteRefusal):
    """A request names a buffer that was abandoned or recycled, or that holds other weights."""

    status = 404


@dataclass(eq=False)
class Buffer:
    """One folder in shared memory, with its weight file mapped as `memory`."""

    folder: Path
    memory: MappedFile
    manifest: Manifest | None = None
    """The manifest of the version that the buffer holds, or None while it is an upload. It is also
    None for an incomplete copy that an earlier server process left."""

    chunks: ChunkSet = field(default_factory=ChunkSet)
    """The indices of the manifest's chunks that the buffer holds."""

    verified: ChunkSet = field(default_factory=ChunkSet)
    """The subset of `chunks` whose bytes this process has checked against their checksums."""

    @property
    def id(self) -> str:
        return self.folder.name

    @property
    def step(self) -> int:
        """The training step in the buffer's id."""
        return int(self.id.split("-")[1])

    @property
    def committed(self) -> bool:
        """Whether this server process or an earlier one has committed the buffer."""
        return self.manifest is not None or (self.folder / COMMITTED_FILE).exists()

    @property
    def complete(self) -> bool:
        return self.manifest is not None and not self.manifest.all_chunks - self.chunks

    def ranges(self) -> list[Range]:
        """Return the byte ranges of the weight file that the buffer's chunks cover."""
        return self.manifest.ranges_of(self.chunks) if self.manifest else []

    def covered(self, manifest: Manifest) -> ChunkSet:
        """Return the chunks of another version whose bytes the buffer holds in its own version.

        The two may have different chunk borders, as after a change of the trainers' layout.
        """
        if self.manifest is None or self.manifest.image.header != manifest.image.header:
            return ChunkSet()
        return manifest.chunks_within(self.ranges())

    def describe(self, problem: str = "", wire_bytes: int = 0) -> Copy:
        """Return the message that tells serving what this copy holds."""
        assert self.manifest is not None
        version, digest, path = self.manifest.version, self.manifest.digest, str(self.folder)
        chunks = self.chunks
        nbytes = self.manifest.bytes_in(chunks)
        state = nbytes, self.complete, problem, wire_bytes
        return Copy(self.id, path, version, digest, chunks, *state)


class Store:
    """All buffers of one weight server. It is thread-safe, and any method may raise OSError."""

    def __init__(self, folder: Path, model: Path, owner: ProcessId) -> None:
        """Lock `folder`, and take over the buffers that an earlier server process left in it.

        Args:
            model: The model folder whose config and tokenizer files each buffer gets.
            owner: The process whose life keeps `folder` from being removed as a leftover.
        """
        self.folder, self._model = folder, model
        self._buffers: dict[str, Buffer] = {}
        """The buffers by id, oldest first."""

        self._mutex = threading.RLock()
        self._lock_fd = _claim(folder, owner)
        # A killed server can leave UCX's shared-memory segments behind (see `agent.load`).
        for segment in folder.glob("ucx_shm_posix_*"):
            segment.unlink()
        for path in sorted(folder.glob("step-*/"), key=lambda p: p.stat().st_mtime_ns):
            self._restore(path)

    def __getitem__(self, id: str) -> Buffer:
        """Return the buffer with this id, or raise UnknownBuffer."""
        buffer = self._buffers.get(id)
        if buffer is None:
            raise UnknownBuffer(f"{self.folder.name} has abandoned or recycled buffer {id}")
        return buffer

    @property
    def buffers(self) -> list[Buffer]:
        return list(self._buffers.values())

    def __contains__(self, buffer: Buffer | None) -> bool:
        """Return whether `buffer` has been neither deleted nor recycled."""
        return buffer is not None and buffer.id in self._buffers

    def copies(self, digest: str) -> list[Buffer]:
        """Return the buffers of the version with this manifest digest."""
        return [b for b in self.buffers if b.manifest and b.manifest.digest == digest]

    def check_folder(self) -> None:
        """Raise FileNotFoundError if the server's folder was deleted from outside, for example by
        systemd's RemoveIPC."""
        if os.fstat(self._lock_fd).st_nlink == 0:
            raise FileNotFoundError(f"{self.folder} was removed")

    def reserve(
        self, step: int, nbytes: int, drop: Iterable[str] = (), manifest: Manifest | None = None
    ) -> Buffer:
        """Open a buffer for `step`: an upload, or with `manifest` an empty copy to receive into.

        The buffers in `drop` are given up, and so are incomplete copies that an earlier process
        left. If one of them can be recycled, the new buffer gets its pages, which are already
        allocated and mapped. The others are deleted. Opening an upload also deletes the oldest
        uploads beyond OPEN_UPLOADS.
        """
        with self._mutex:
            dropped = [self._buffers[id] for id in set(drop) if id in self._buffers]
            dropped += [b for b in self.buffers if b.committed and not b.manifest]
            fitting = (b for b in dropped if b.committed and b.memory.nbytes == nbytes)
            recycled = next(fitting, None)
            abandoned: list[Buffer] = []
            if manifest is None:
                uploads = [b for b in self._buffers.values() if not b.committed]
                abandoned = uploads[: -(OPEN_UPLOADS - 1)]
            for buffer in {*dropped, *abandoned} - {recycled}:
                self._delete(buffer)
            folder = self.folder / f"step-{step}-{secrets.token_hex(6)}"
            if recycled is None:
                memory = self._create(folder, nbytes)
            else:
                memory = self._buffers.pop(recycled.id).memory
                (recycled.folder / MANIFEST_FILE).unlink(missing_ok=True)
                (recycled.folder / COMMITTED_FILE).unlink(missing_ok=True)
                recycled.folder.rename(folder)
            self._buffers[folder.name] = buffer = Buffer(folder, memory, manifest)
            return buffer

    def free(self, ids: Iterable[str]) -> None:
        """Delete the buffers with these ids. Unknown ids are ignored."""
        with self._mutex:
            for id in self._buffers.keys() & ids:
                self._delete(self._buffers[id])

    def allocate(self, copy: Buffer) -> str:
        """Allocate all memory of a buffer that is about to receive a version from another server.

        If memory is short, delete the uploads for this step and earlier ones, and try again. They
        are obsolete, because another group has published this step. If that does not help, return
        the error message, and otherwise "".
        """
        try:
            copy.memory.allocate([(0, copy.memory.nbytes)])
            return ""
        except OSError as e:
            if e.errno != errno.ENOSPC:
                raise
            with self._mutex:
                overtaken = [b.id for b in self.buffers if not b.manifest and b.step <= copy.step]
                self.free(overtaken)
            return self.allocate(copy) if overtaken else str(e)

    def commit(
        self, id: str, manifest: Manifest, chunks: Iterable[int], verified: bool = False
    ) -> Buffer:
        """Record that the buffer `id` holds `chunks` of the version that `manifest` describes.

        Once it holds all chunks, write the safetensors header and the manifest file, which makes
        the folder loadable. `verified` says that this process has already hashed the chunks.

        Raises:
            UnknownBuffer: The buffer is gone, or was reserved for other weights.
        """
        with self._mutex:
            buffer, image = self[id], manifest.image
            if buffer.memory.nbytes != image.nbytes or buffer.manifest not in (None, manifest):
                raise UnknownBuffer(f"buffer {id} was not reserved for these weights")
            buffer.manifest = manifest
            (buffer.folder / COMMITTED_FILE).touch()
            count = len(manifest.all_chunks)
            added = ChunkSet.of(i for i in chunks if 0 <= i < count)
            buffer.chunks |= added
            if verified:
                buffer.verified |= added
            if buffer.complete and not (buffer.folder / MANIFEST_FILE).exists():
                os.pwrite(buffer.memory.file.fileno(), image.header, 0)
                write_atomic(buffer.folder / MANIFEST_FILE, manifest.to_bytes())
            return buffer

    def abandon_before(self, id: str) -> None:
        """Delete the uploads that are older than the buffer `id`, which was just committed.

        Their writers have been replaced by the writer of that buffer.
        """
        with self._mutex:
            for buffer in self.buffers[: self.buffers.index(self[id])]:
                if buffer.manifest is None:
                    self._delete(buffer)

    def verify(self, buffer: Buffer, again: bool = True) -> str:
        """Hash a copy's chunks, and mark those that differ from the manifest as missing.

        Chunks that were verified before are skipped, unless `again` is true. Returns a message that
        names the first damaged tensor, or "" if there is none.
        """
        due = list(buffer.chunks if again else buffer.chunks - buffer.verified)
        if buffer.manifest is None or not due:
            return ""
        chunks = buffer.manifest.chunks

        def damaged_among(indices: list[int]) -> list[int]:
            return [i for i in indices if not chunks[i].matches(buffer.memory.data)]

        shares = [due[n::HASH_THREADS] for n in range(min(HASH_THREADS, len(due)))]
        with ThreadPoolExecutor(HASH_THREADS) as threads:
            damaged = [i for found in threads.map(damaged_among, shares) for i in found]
        with self._mutex:
            buffer.chunks -= damaged
            buffer.verified = (buffer.verified | due) & buffer.chunks
            if not damaged:
                return ""
            (buffer.folder / MANIFEST_FILE).unlink(missing_ok=True)
        return f"tensor {chunks[min(damaged)].tensor} in {buffer.folder} {MISMATCH}"

    def _create(self, folder: Path, nbytes: int) -> MappedFile:
        folder.mkdir(mode=0o700)
        try:
            copy_assets(self._model, folder)
            (folder / WEIGHTS_FILE).touch(0o600)
            os.truncate(folder / WEIGHTS_FILE, nbytes)
            return MappedFile(folder / WEIGHTS_FILE)
        except OSError:
            shutil.rmtree(folder, ignore_errors=True)
            raise

    def _delete(self, buffer: Buffer) -> None:
        del self._buffers[buffer.id]
        shutil.rmtree(buffer.folder, ignore_errors=True)
        buffer.memory.free()

    def _restore(self, folder: Path) -> None:
        """Take over a buffer that an earlier server process left, or delete it if it is unusable.

        A complete copy is verified again. A folder without a manifest is kept too. If it is an
        upload, its writer may still commit it. If it is an incomplete copy, the next `reserve`
        recycles or deletes it.
        """
        try:
            buffer = Buffer(folder, MappedFile(folder / WEIGHTS_FILE))
            if (folder / MANIFEST_FILE).exists():
                buffer.manifest = read_manifest(folder)
                buffer.chunks = buffer.manifest.all_chunks
                if buffer.memory.nbytes != buffer.manifest.image.nbytes:
                    raise WeightsInvalid(f"{WEIGHTS_FILE} has the wrong size")
                damage = self.verify(buffer)
                if damage:
                    logger.warning("%s", damage)
        except (OSError, ValueError, WeightsInvalid) as e:
            logger.warning("removing %s: %s", folder, e)
            shutil.rmtree(folder)
        else:
            self._buffers[buffer.id] = buffer


def _claim(folder: Path, owner: ProcessId) -> int:
    """Create and lock a weight server's folder, and return the file descriptor that holds the lock.

    This retries for LOCK_TIMEOUT_S. The previous server process may still be exiting, and another
    process's `remove_leftovers` may delete the folder at any time until it is locked.
    """
    user_memory = folder.parents[1]
    end_s = clock.real() + LOCK_TIMEOUT_S
    while True:
        with contextlib.suppress(FileNotFoundError):
            user_memory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if user_memory.is_symlink() or user_memory.stat().st_uid != os.getuid():
                raise OSError(f"{user_memory} belongs to another user: set weights.memory_folder")
            user_memory.chmod(0o700)
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = os.open(folder / LOCK_FILE, os.O_WRONLY | os.O_CREAT, 0o600)
            if files.lock(lock) and os.fstat(lock).st_nlink:
                os.ftruncate(lock, 0)
                os.write(lock, json.dumps(asdict(ProcessId.current())).encode())
                write_atomic(folder / OWNER_FILE, json.dumps(asdict(owner)).encode())
                remove_leftovers(user_memory)
                return lock
            os.close(lock)
        if clock.real() > end_s:
            raise OSError(f"another weight server uses {folder}")
        time.sleep(0.05)
