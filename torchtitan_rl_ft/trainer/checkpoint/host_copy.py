"""One rank's copy of its committed state in host memory.

The state is copied at most once per step. Asynchronous saves write that copy, colocation and
several updates restore from it, and memory_snapshot.py leaves it to the rank's replacement.
"""

from __future__ import annotations

import contextlib
import logging
import mmap
import os
import weakref
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any

import torch
from torch.cuda._pin_memory_utils import pin_memory, unpin_memory
from xxhash import xxh3_64_digest

from torchtitan_rl_ft.base.host.syscalls import free_pages
from torchtitan_rl_ft.base.liveness import progress, pulse
from torchtitan_rl_ft.models.platform.copies import copy_all
from torchtitan_rl_ft.trainer.guards.state_hashes import hash_of_copy, hashes

logger = logging.getLogger(__name__)

Tensors = Mapping[str, torch.Tensor]

REGION_BYTES, LABEL_BYTES = 1 << 40, 1 << 28
"""The place of a buffer in the sparse file of its node, and of the label at the start of it."""

ALIGNMENT, CHUNK_BYTES = 64, 256 << 20


class Buffer:
    """Room for one copy. In region `index` of `file`, it outlives the process, and has a label."""

    def __init__(self, file: int | None = None, index: int = 0) -> None:
        self.file, self._start = file, index * REGION_BYTES
        self.tensors: dict[str, torch.Tensor] = {}
        self.reader: Future[Any] | None = None
        """The save that was started from this copy."""
        self._unpin: Callable[[], object] = lambda: None
        self.problem = ""
        """Why the buffer is not in its file after all."""

    @property
    def is_free(self) -> bool:
        return self.reader is None or self.reader.done()

    def allocate(self, like: Tensors) -> None:
        """Create `tensors`, unless they exist. They show what the file holds."""
        if self.tensors:
            return
        with pulse.waiting():  # one call maps all pages, and one pins them
            memory, offset = self._map(size_of(like)), 0
            on_gpu = [t for t in like.values() if t.is_cuda]
            if on_gpu:
                self._pin(memory, on_gpu[0].device)
        for name, t in like.items():
            flat = torch.empty(0, dtype=t.dtype, device="cpu")
            if t.numel():  # each has a storage of its own, because a save writes whole storages
                flat = torch.frombuffer(memory, dtype=t.dtype, count=t.numel(), offset=offset)
            self.tensors[name] = flat.view(t.shape)
            offset += _aligned(t.nbytes)

    def fill(self, tensors: Tensors) -> None:
        """Copy `tensors`, which have the same layout each time."""
        self.allocate(tensors)
        copy_all((self.tensors[name], tensor) for name, tensor in tensors.items())

    @pulse.waiting()  # one call unpins all pages, and one frees them
    def release(self, nbytes: int) -> None:
        """Give the memory back, even if an earlier process has allocated it."""
        self.wait_for_reader()
        self.remove_label()
        self._unpin()
        self.tensors = {}
        if self.file is not None:
            start = self._start + LABEL_BYTES
            nbytes = min(nbytes, os.fstat(self.file).st_size - start)
            if nbytes > 0:
                with contextlib.suppress(OSError), mmap.mmap(self.file, nbytes, offset=start) as m:
                    free_pages(m)

    def wait_for_reader(self) -> None:
        if self.reader is not None:
            self.reader.exception()
            self.reader = None

    def label(self) -> bytes:
        """Empty unless a whole label was written since the copy last changed."""
        if self.file is None:
            return b""
        head = os.pread(self.file, 16, self._start)
        label = os.pread(self.file, min(int.from_bytes(head[:8]), LABEL_BYTES), self._start + 16)
        return label if xxh3_64_digest(label) == head[8:] else b""

    def set_label(self, label: bytes) -> None:
        """Raises OSError."""
        assert self.file is not None
        os.pwrite(self.file, len(label).to_bytes(8) + xxh3_64_digest(label) + label, self._start)

    def remove_label(self) -> None:
        if self.label():
            self.set_label(b"")

    def _map(self, nbytes: int) -> mmap.mmap:
        if self.file is not None:
            start = self._start + LABEL_BYTES
            try:  # otherwise a write that finds no memory would end the process with SIGBUS
                for done in range(0, nbytes, CHUNK_BYTES):
                    os.posix_fallocate(self.file, start + done, min(CHUNK_BYTES, nbytes - done))
                    progress.advance()
                flags = mmap.MAP_SHARED | mmap.MAP_POPULATE
                return mmap.mmap(self.file, nbytes, flags, offset=start)
            except OSError as e:
                self.release(nbytes)
                self.file, self.problem = None, str(e)
        return mmap.mmap(-1, nbytes, mmap.MAP_PRIVATE)

    def _pin(self, memory: mmap.mmap, device: torch.device) -> None:
        whole = torch.frombuffer(memory, dtype=torch.uint8)
        try:
            pin_memory(whole.data_ptr(), whole.nbytes)
        except RuntimeError as e:
            logger.warning("the host copy of the state is not pinned, so it is slower: %s", e)
            with contextlib.suppress(RuntimeError):  # CUDA reports it again at the next kernel
                torch.ones(1, device=device)
        else:  # `whole` keeps the pages mapped until then
            self._unpin = unpin = weakref.finalize(self, lambda: unpin_memory(whole.data_ptr()))
            unpin.atexit = False


class HostCopy:
    """No method is a collective. Nothing is allocated before the first `take`."""

    def __init__(self, live: Callable[[], Tensors]) -> None:
        """`live` returns the local shards of all that a step changes."""
        self.live = live
        self.buffers = [Buffer()]
        """The most recently used one is last."""
        self._current: Buffer | None = None

    def changed(self) -> None:
        """The committed state is another one now."""
        self._current = None

    def take(self) -> Buffer:
        """Copy the committed state, unless that is done. Waits if saves read all buffers."""
        if self._current is not None:
            return self._current
        # Spare the newest snapshot. Without snapshots, only a save makes it allocate a second copy.
        order = self.buffers if self.buffers[-1].file is not None else reversed(self.buffers)
        buffer = next((b for b in order if b.is_free), self.buffers[0])
        buffer.wait_for_reader()
        buffer.remove_label()
        buffer.fill(self.live())
        self._use(buffer)
        return buffer

    def put_back(self, buffer: Buffer) -> None:
        """Overwrite the live state."""
        copy_all((tensor, buffer.tensors[name]) for name, tensor in self.live().items())
        self._use(buffer)

    def by_storage(self) -> dict[torch.UntypedStorage, torch.UntypedStorage]:
        """`take`, for callers that move storages. It omits those that hold more than one tensor's
        elements, such as FSDP's padded shards."""
        copies = self.take().tensors
        return {t.untyped_storage(): copies[n].untyped_storage() for n, t in self._whole().items()}

    def verifier(self) -> Callable[[], None]:
        """Returns a function that raises OSError if the copies of `by_storage` differ from the
        state as it is now. That function needs no device, and may run on any thread."""
        copies, live = self.take().tensors, self._whole()
        checksums = dict(zip(live, hashes(live), strict=True))

        def verify() -> None:
            for name, checksum in checksums.items():
                if hash_of_copy(copies[name], live[name].device) != checksum:
                    raise OSError(f"the copy of {name} has changed in host memory")

        return verify

    def _whole(self) -> Tensors:
        return {
            name: t
            for name, t in self.live().items()
            if t.is_contiguous() and 0 < t.nbytes == t.untyped_storage().nbytes()
        }

    def _use(self, buffer: Buffer) -> None:
        self._current = buffer
        self.buffers.sort(key=lambda other: other is buffer)


def size_of(tensors: Tensors) -> int:
    """The bytes of a buffer for `tensors`."""
    return max(ALIGNMENT, sum(_aligned(t.nbytes) for t in tensors.values()))


def _aligned(nbytes: int) -> int:
    return nbytes + -nbytes % ALIGNMENT
