"""Writes safetensors files to disk, with all ranks of a replica group at once.

Exports (export_writer.py) and the versions of the `disk` transport (folders.py) are written this
way. Rank 0 creates the files at their full size, and each rank then writes its own bytes into them.
The ranks may be on several nodes of a network file system, so they use `pwrite`, and map no file.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

import torch

from torchtitan_rl_ft.base.files import fsync_tree
from torchtitan_rl_ft.base.liveness import progress
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.process import preemption
from torchtitan_rl_ft.weights.export.layout import Layout
from torchtitan_rl_ft.weights.image import Image
from torchtitan_rl_ft.weights.shard_writer import (
    Merge,
    NonFiniteWeights,
    chunks,
    is_finite,
    store_shards,
)
from torchtitan_rl_ft.weights.shards import ShardPlan


class WeightFiles:
    """Writes tensors into the safetensors files of a model folder, which may be several.

    Callers give byte offsets in `image`, which lays out all tensors as if in a single file. This
    class translates them into offsets in the actual files of `layout`.

    Args:
        max_shard_size_gb: See `Layout`.
    """

    def __init__(self, folder: Path, image: Image, max_shard_size_gb: float = 0.0) -> None:
        specs = {name: (t.dtype, t.shape) for name, t in image.tensors.items()}
        self.layout = Layout(specs, max_shard_size_gb)
        self._folder, self._image = folder, image
        self._error: Exception | None = None

    def create(self) -> None:
        """Create each file at its full size, and write its header.

        The size is set first. An NFS client pads a page beyond the end of a file with zeros, and
        may later write those zeros over the bytes that another node has written.
        """
        for name, image in self.layout.files.items():
            with open(self._folder / name, "wb") as file:
                file.truncate(image.nbytes)
            _write_at(self._folder / name, 0, memoryview(image.header))

    def store(self, tensor: str, start: int, values: torch.Tensor) -> None:
        """Write `values`, a part of `tensor` that begins at byte `start` of the image. Thread-safe.

        An error is not raised but kept for `raise_if_failed`, because this rank must still join the
        other ranks' all-gathers.
        """
        name = self.layout.file_of[tensor]
        start += self.layout.files[name].tensors[tensor].start - self._image.tensors[tensor].start
        path = self._folder / name

        def write() -> None:
            if not self.abandoned():
                _write_at(path, start, bytes_of(values))

        try:
            if not is_finite(values):
                raise NonFiniteWeights(tensor)
            patiently(path, write)
        except (NonFiniteWeights, OSError) as e:
            self._error = self._error or e

    def abandoned(self) -> bool:
        """Return whether to stop, because a write has failed or the job is being preempted."""
        return self._error is not None or preemption.noticed()

    def raise_if_failed(self) -> None:
        """Raises NonFiniteWeights or OSError."""
        if self.abandoned():
            raise self._error or InterruptedError("the job exits")


@dataclass(frozen=True)
class GroupWriter:
    """Runs the steps of a write on a group's ranks, which all make the same calls in `long_work`.

    A step ends on all ranks together. If it fails on one with an error of `errors`, all raise that
    error. If the job is being preempted, all raise Preempted.
    """

    link: GroupLink
    errors: tuple[type[Exception], ...] = (NonFiniteWeights, OSError)

    def on_all[T](self, work: Callable[[], T]) -> T:
        """Run `work` on every rank, and return its result."""
        result = error = None
        try:
            result = work()
        except self.errors as e:
            error = e
        preemption.check(self.link)
        for rank, reported in enumerate(self.link.gather(error)):
            if reported is not None:  # only the original has its traceback and its cause
                raise error if error and rank == self.link.rank else reported
        return cast("T", result)

    def on_leader[T](self, work: Callable[[], T]) -> T:
        """Run `work` on rank 0, and return its result on all ranks."""
        return self.link.broadcast(self.on_all(work if self.link.is_leader else lambda: None))

    def add_files(self, folder: Path, write: Callable[[], None]) -> None:
        """Run `write` on rank 0, and sync `folder`."""

        def durably() -> None:
            # Fail if the folder is missing, instead of letting `write` create it. Rollout may have
            # given up an export, or the folder may not be shared with this node.
            folder.stat()
            write()
            fsync_tree(folder)

        self.on_leader(lambda: patiently(folder, durably))

    def store_shards(
        self,
        files: WeightFiles,
        plan: ShardPlan,
        tensors: Mapping[str, torch.Tensor],
        buffer_bytes: int,
        merge: Merge,
    ) -> None:
        """Write each rank's parts of `tensors` into `files`. See `shard_writer.write_shards`."""

        def store(part: ShardPlan) -> None:
            store_shards(part, tensors, files.store, buffer_bytes, merge, files.abandoned)
            files.raise_if_failed()

        # Write in rounds, with all ranks waiting for each other after each. A rank with a slow disk
        # then cannot make the others' all-gather time out. Ranks with fewer rounds add empty
        # rounds.
        rounds = list(_rounds(plan, tensors, buffer_bytes))
        missing = max(self.link.gather(len(rounds))) - len(rounds)
        rounds += missing * [replace(plan, own=[], gathered=[])]
        for part in rounds:
            self.on_all(functools.partial(store, part))


def bytes_of(values: torch.Tensor) -> memoryview:
    """Return the bytes of a flat tensor on the host, without copying them."""
    return values.view(torch.uint8).numpy().data


def _write_at(path: Path, offset: int, data: memoryview) -> None:
    """Write `data` at `offset` of an existing file, and sync it.

    Each call is durable on its own, so after a storage failure only that call needs repeating. Each
    call also opens the file anew, so it fails once rollout has given up an export and deleted the
    file.
    """
    fd = os.open(path, os.O_WRONLY)
    try:
        while data.nbytes:
            written = os.pwrite(fd, data[: progress.SYNC_BYTES], offset)
            data, offset = data[written:], offset + written
            os.fsync(fd)
            progress.advance()
    finally:
        os.close(fd)


def _rounds(
    plan: ShardPlan, tensors: Mapping[str, torch.Tensor], buffer_bytes: int
) -> Iterator[ShardPlan]:
    """Divide `plan` into smaller plans, in each of which all all-gathers precede the writes.

    The first plan has this rank's own shards and needs no all-gather. Each of the others gathers
    one batch of tensors and then writes it.
    """
    yield replace(plan, gathered=[])
    parts = {part.name: part for part in plan.gathered}
    for names in chunks({name: tensors[name] for name in parts}, buffer_bytes):
        yield replace(plan, own=[], gathered=[parts[name] for name in names])
