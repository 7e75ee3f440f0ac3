"""Writes a rank's shards into a version's safetensors file (its *image*), as a `ShardPlan` says.

`write_shards` writes into shared memory, and `store_shards` serves exports and versions on disk.
Both cut the shards into chunks, and cast them in batches on their own device. Threads on the host
then write the chunks. In shared memory, each is also hashed, and checked for NaN and infinity.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from torch.distributed.tensor import DTensor

from torchtitan_rl_ft.models.platform.copies import Download
from torchtitan_rl_ft.weights.manifest import CHUNK_BYTES, HASH_THREADS, Chunk
from torchtitan_rl_ft.weights.shards import DTYPES, Part, ShardPlan, local_tensor

_TORCH_DTYPES = {name: dtype for dtype, name in DTYPES.items()}


Merge = Callable[[dict[str, torch.Tensor]], dict[str, torch.Tensor]]
"""A function that maps some named tensors to the values to publish, for example by merging a LoRA
adapter into them. It must not communicate with other ranks."""


class NonFiniteWeights(Exception):
    """The tensor with the name `tensor` contains NaN or infinity."""

    def __init__(self, tensor: str, where: str = "") -> None:
        super().__init__(tensor, where)
        self.tensor, self._where = tensor, where

    def __str__(self) -> str:
        return f"tensor {self.tensor!r} holds NaN or infinity{self._where}; not published"


@dataclass
class Written:
    """The result of `write_shards`: the chunks that this rank wrote, with their checksums, and the
    names of the tensors that contain NaN or infinity."""

    chunks: list[Chunk]
    non_finite: list[str]


class _Place(NamedTuple):
    """The tensor that a chunk belongs to, and the chunk's byte offset in the safetensors file."""

    tensor: str
    start: int
    dtype: torch.dtype
    """The tensor's dtype in that file."""

    known_finite: bool = False
    """Whether a GPU has found the values finite, which saves the host from checking them."""


_Piece = tuple[_Place, torch.Tensor]
"""A chunk and its values."""


class _Batch:
    """Chunks on their way to the host, in the file's dtype. They share that dtype and a device.

    A GPU packs them into one tensor, so that a few launches cast, check and copy them all.
    """

    def __init__(self, pieces: list[_Piece]) -> None:
        self._places = [place for place, _ in pieces]
        sources, dtype = [values for _, values in pieces], self._places[0].dtype
        self._sizes, self._packed = [len(source) for source in sources], sources[0].is_cuda
        if self._packed:
            packed = sources[0].new_empty(sum(self._sizes), dtype=dtype)
            torch._foreach_copy_(packed.split(self._sizes), sources)
            self.download = Download(packed, packed.sum(dtype=torch.float32))
        else:
            self.download = Download(*(source.to(dtype) for source in sources))

    def pieces(self) -> list[_Piece]:
        """Wait for the chunks."""
        if not self._packed:
            return list(zip(self._places, self.download.result(), strict=True))
        packed, total = self.download.result()
        finite = math.isfinite(total)
        places = (place._replace(known_finite=finite) for place in self._places)
        return list(zip(places, packed.split(self._sizes), strict=True))


def write_shards(
    plan: ShardPlan,
    tensors: Mapping[str, torch.Tensor],
    image: memoryview | None,
    buffer_bytes: int,
    merge: Merge = dict,
    on_progress: Callable[[], None] = lambda: None,
    abandoned: Callable[[], bool] = lambda: False,
) -> Written:
    """Write this rank's parts of `tensors` into `image`, several chunks at a time.

    All ranks of the tensors' meshes must call this together, because some tensors are gathered.

    Args:
        image: The mapped file. If it is None, this rank writes nothing, but joins the all-gathers.
        buffer_bytes: The most bytes of gathered tensors that exist at a time, unless one tensor is
            larger. Chunks are cast in batches of half this size. A GPU copies a batch to pinned
            memory while threads write an earlier one.
        merge: Maps tensors to the values to write, for example by merging a LoRA adapter.
        on_progress: Is called after each wait for a chunk, each batch and each gathered tensor.
        abandoned: Returns True if the version is no longer wanted. The remaining chunks are then
            skipped.
    """
    write = None if image is None else functools.partial(_write_chunk, image)
    written = Written([], [])
    for chunk, finite in _map_chunks(
        plan, tensors, write, buffer_bytes, merge, on_progress, abandoned
    ):
        written.chunks.append(chunk)
        if not finite and chunk.tensor not in written.non_finite:
            written.non_finite.append(chunk.tensor)
    return written


def store_shards(
    plan: ShardPlan,
    tensors: Mapping[str, torch.Tensor],
    store: Callable[[str, int, torch.Tensor], None],
    buffer_bytes: int,
    merge: Merge,
    abandoned: Callable[[], bool],
) -> None:
    """Pass this rank's parts of `tensors` to `store`, chunk by chunk, for writing to disk.

    Several threads call `store`, each time with the tensor's name, the chunk's byte offset in the
    image, and its values on the host. The other arguments are those of `write_shards`.
    """

    def write(place: _Place, values: torch.Tensor) -> None:
        store(place.tensor, place.start, values)

    _map_chunks(plan, tensors, write, buffer_bytes, merge, lambda: None, abandoned)


def _map_chunks[T](
    plan: ShardPlan,
    tensors: Mapping[str, torch.Tensor],
    write: Callable[[_Place, torch.Tensor], T] | None,
    buffer_bytes: int,
    merge: Merge,
    on_progress: Callable[[], None],
    abandoned: Callable[[], bool],
) -> list[T]:
    """Call `write` in threads for each chunk of this rank's parts, and return the results.

    If `write` is None, only join the all-gathers.
    """

    def cut(part: Part, source: torch.Tensor) -> Iterator[_Piece]:
        """Yield the chunks of `part`, taken from `source`."""
        values = source.reshape(-1)[part.local : part.local + part.run[1] - part.run[0]]
        if write is None or not values.numel() or abandoned():
            return
        dtype = _TORCH_DTYPES[plan.image.tensors[part.name].dtype]
        storage = values.untyped_storage()
        temporary = storage is not local_tensor(tensors[part.name]).untyped_storage()
        if temporary and values.nbytes < storage.nbytes():
            # Until its batch is full, a view would keep all of a gathered or merged tensor.
            values = values.to(dtype, copy=True)
        pieces = values.split(CHUNK_BYTES // dtype.itemsize)
        for piece, start in zip(pieces, itertools.count(part.start, CHUNK_BYTES)):
            yield _Place(part.name, start, dtype), piece

    def merged_shard(name: str) -> torch.Tensor:
        return local_tensor(merge({name: tensors[name]})[name])

    def pieces() -> Iterator[_Piece]:
        """Yield the chunks of this rank's own shards, and then those of the gathered tensors."""
        for part in plan.own:
            if abandoned():
                break
            yield from cut(part, merged_shard(part.name))
        parts = {part.name: part for part in plan.gathered}
        for name, full in _gathered({name: tensors[name] for name in parts}, buffer_bytes, merge):
            yield from cut(parts[name], full)
            on_progress()

    results: list[T] = []
    writes: list[Future[T]] = []

    def finish_writes() -> None:
        for pending in writes:
            if abandoned() and pending.cancel():
                continue
            waits = not pending.done()
            results.append(pending.result())
            if waits or pending is writes[-1]:  # a report takes longer than a small chunk
                on_progress()

    with ThreadPoolExecutor(HASH_THREADS, thread_name_prefix="write") as threads:
        for batch in _on_host(pieces(), buffer_bytes // 2):
            assert write is not None
            finish_writes()
            writes = [threads.submit(write, *piece) for piece in batch]
        finish_writes()
    return results


def _on_host(pieces: Iterable[_Piece], batch_bytes: int) -> Iterator[list[_Piece]]:
    """Yield the chunks in batches, on the host and in the file's dtype. The next batch is queued on
    a GPU before the host waits for one, so that the link between them stays busy."""
    queued: deque[_Batch] = deque()
    for batch in _batches(pieces, batch_bytes):
        queued.append(batch)
        if len(queued) > 1 or batch.download.ready():
            yield queued.popleft().pieces()
    for batch in queued:
        yield batch.pieces()


def _batches(pieces: Iterable[_Piece], batch_bytes: int) -> Iterator[_Batch]:
    """Start a batch whenever the next chunk would take it beyond `batch_bytes`, before or after the
    cast, or has another device or dtype."""
    waiting: list[_Piece] = []
    nbytes, kind = 0, None
    for place, values in pieces:
        size = len(values) * max(values.itemsize, place.dtype.itemsize)
        if waiting and (nbytes + size > batch_bytes or kind != (values.device, place.dtype)):
            yield _Batch(waiting)
            waiting, nbytes = [], 0
        waiting.append((place, values))
        nbytes, kind = nbytes + size, (values.device, place.dtype)
    if waiting:
        yield _Batch(waiting)


def _write_chunk(image: memoryview, place: _Place, values: torch.Tensor) -> tuple[Chunk, bool]:
    """Copy one chunk into `image`, and return its checksum record and whether it is finite.

    One thread copies, hashes and checks the chunk, so that it stays in that core's cache.
    """
    end = place.start + values.nbytes
    _copy(values, image[place.start : end])
    return Chunk.of(image, place.start, end, place.tensor), place.known_finite or is_finite(values)


def _copy(values: torch.Tensor, target: memoryview) -> None:
    """Copy the bytes of `values` into `target`.

    This uses NumPy, because torch would start its own pool of threads in each writing thread.
    """
    np.copyto(np.frombuffer(target, np.uint8), values.view(torch.uint8).numpy())


def _gathered(
    tensors: Mapping[str, torch.Tensor], buffer_bytes: int, merge: Merge
) -> Iterator[tuple[str, torch.Tensor]]:
    """Gather the tensors in batches of `buffer_bytes`, and yield each full tensor with its name.

    This is a collective. The names are sorted, so all ranks gather in the same order. All tensors
    of a batch are requested before any is used, so that their all-gathers overlap.
    """
    for names in chunks(tensors, buffer_bytes):
        yield from _gather(merge({name: tensors[name] for name in names}), names).items()


def _gather(tensors: Mapping[str, torch.Tensor], names: list[str]) -> dict[str, torch.Tensor]:
    shards = {name: tensors[name].detach() for name in names}
    return {name: t.full_tensor() if isinstance(t, DTensor) else t for name, t in shards.items()}


def is_finite(values: torch.Tensor) -> bool:
    """Return whether `values` contains neither NaN nor infinity.

    If the sum is finite, so is every value, and only that sum is read from the device. Otherwise
    the sum may merely have overflowed, so the minimum and the maximum decide. `torch.isfinite`
    would cost ten times as much.
    """
    if math.isfinite(values.sum().item()):
        return True
    return all(math.isfinite(x.item()) for x in torch.aminmax(values))


def chunks(tensors: Mapping[str, torch.Tensor], buffer_bytes: int) -> Iterator[list[str]]:
    """Yield the tensors' names in sorted order, in batches of at most `buffer_bytes`.

    A tensor that is larger than that gets a batch of its own.
    """
    names: list[str] = []
    size = 0
    for name in sorted(tensors):
        nbytes = tensors[name].numel() * tensors[name].element_size()
        if names and size + nbytes > buffer_bytes:
            yield names
            names, size = [], 0
        names.append(name)
        size += nbytes
    if names:
        yield names
