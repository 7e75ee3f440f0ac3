"""Lets an engine on one GPU load versions from a weight server's buffers at the speed of the bus.

SGLang maps a weight file anew for each load, and copies each tensor from pageable memory. One
thread then takes every page fault, and moves every byte through the driver's own buffer. A weight
server reuses a few files in shared memory for all versions, so the engine maps and pins each once.

Like sglang_server.py, this file imports nothing from this package.
"""

from __future__ import annotations

import contextlib
import json
import logging
import mmap
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

if __package__:
    from torchtitan_rl_ft.models.platform.patching import patch
else:
    from patching import patch  # type: ignore[import-not-found]

logger = logging.getLogger(__name__)

COMMITTED_FILE = ".committed"
"""A weight server puts this file into the folder of each buffer that holds a version."""

DTYPES = {"F64": "float64", "F32": "float32", "F16": "float16", "BF16": "bfloat16"}


def load_from_pinned_buffers() -> None:
    """Call this in a scheduler process. An engine with several ranks keeps SGLang's way, because
    each rank would pin the whole model to read a part of it."""
    import torch
    from sglang.srt.model_loader import loader

    stock, buffers = loader.buffered_multi_thread_safetensors_weights_iterator, Buffers()

    def iterate(files: list[str], **options: Any) -> Iterator[tuple[str, Any]]:
        buffers.release_removed()
        alone = torch.distributed.is_initialized() and torch.distributed.get_world_size() == 1
        if alone and torch.cuda.is_initialized() and len(files) == 1 and _is_buffer(files[0]):
            return buffers.of(files[0]).tensors()
        return stock(files, **options)

    patch(loader, "buffered_multi_thread_safetensors_weights_iterator", iterate)


def _is_buffer(file: str) -> bool:
    """CUDA pins only memory that the process may write."""
    return Path(file).with_name(COMMITTED_FILE).exists() and os.access(file, os.W_OK)


class Buffers:
    """The buffers that this process has pinned. A server renames a buffer for each version."""

    def __init__(self) -> None:
        self._pinned: list[PinnedFile] = []

    def of(self, path: str) -> PinnedFile:
        stat = os.stat(path)
        for pinned in self._pinned:
            if os.path.samestat(pinned.stat(), stat):
                return pinned
        self._pinned.append(PinnedFile(path))
        return self._pinned[-1]

    def release_removed(self) -> None:
        """A buffer that its server has deleted takes memory for as long as it is pinned."""
        for pinned in [p for p in self._pinned if p.stat().st_nlink == 0]:
            self._pinned.remove(pinned)
            pinned.close()


class PinnedFile:
    """A safetensors file in shared memory, whose contents may change between loads."""

    def __init__(self, path: str) -> None:
        import torch
        from torch.cuda._pin_memory_utils import pin_memory, unpin_memory

        self._cleanup = contextlib.ExitStack()
        self._file = self._cleanup.enter_context(open(path, "r+b", buffering=0))  # noqa: SIM115
        self._map = mmap.mmap(self._file.fileno(), 0)
        self._bytes = torch.frombuffer(self._map, dtype=torch.uint8)
        try:
            pin_memory(self._bytes.data_ptr(), self._bytes.nbytes)
        except RuntimeError as e:
            logger.warning("%s is not pinned, so it loads more slowly: %s", path, e)
            with contextlib.suppress(RuntimeError):  # CUDA reports it again at the next kernel
                torch.ones(1, device="cuda")
        else:
            self._cleanup.callback(unpin_memory, self._bytes.data_ptr())

    def stat(self) -> os.stat_result:
        return os.fstat(self._file.fileno())

    def close(self) -> None:
        self._cleanup.close()

    def tensors(self) -> Iterator[tuple[str, Any]]:
        """Yield a copy of each tensor, in SGLang's order. A model may change what it is given.

        The copies are on the GPU, so that loading them needs no wait. All have ended when the
        iteration does.
        """
        import torch

        data_start = 8 + int.from_bytes(self._map[:8], "little")
        header = json.loads(self._map[8:data_start])
        header.pop("__metadata__", None)
        try:
            for name, entry in sorted(header.items()):
                start, end = entry["data_offsets"]
                stored = self._bytes[data_start + start : data_start + end]
                try:
                    copy = stored.to("cuda", non_blocking=True)
                except torch.OutOfMemoryError:
                    copy = stored.clone()
                yield name, copy.view(getattr(torch, DTYPES[entry["dtype"]])).view(entry["shape"])
        finally:
            torch.cuda.current_stream().synchronize()
