"""Writes the files of an export (a Hugging Face model folder), with all ranks of a group at once.

trainer/step/export.py calls this when the ledger orders an export. Rollout then adds the export's
record (export.json) and moves the folder into place (export/writer.py).

Rank 0 creates the files at their full size. Each rank then writes its own bytes into them: its
shards of the current weights, or with LoRA its share of the merged tensors. The ranks may be on
several nodes of a network file system, so they use `pwrite`, and map no file.

The weights therefore bypass the cluster's head node, which moved less than 0.3 % of an export's
bytes (`python -m benchmarks.large_job --part export`).
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TypeVar, cast

import torch

from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.published import exported_dtype, trained_dtype
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.export.adapters import write_adapter_files
from torchtitan_rl_ft.export.checkpoint import find_base
from torchtitan_rl_ft.export.layout import Layout
from torchtitan_rl_ft.export.merging import Factors, MergedModel
from torchtitan_rl_ft.export.processors import image_limit
from torchtitan_rl_ft.export.writer import ExportError, export_specs, not_finite, write_side_files
from torchtitan_rl_ft.files import fsync_tree
from torchtitan_rl_ft.journal.messages import ExportOrder
from torchtitan_rl_ft.liveness import progress
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.storage.pause import patiently
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.lora import Adapter
from torchtitan_rl_ft.trainer.process import preemption
from torchtitan_rl_ft.trainer.process.long_work import long_work
from torchtitan_rl_ft.trainer.publishing.publisher import LiveWeights, Tensors
from torchtitan_rl_ft.weights.image import Image
from torchtitan_rl_ft.weights.publisher import chunks, is_finite
from torchtitan_rl_ft.weights.shard_writer import store_shards
from torchtitan_rl_ft.weights.shards import ShardPlan, ShardsUnclear, dtype_of, plan_of

T = TypeVar("T")


class ExportWriter:
    """Writes a replica group's weights as an export. All its ranks call `write` together."""

    def __init__(
        self, job: Resolved, weights: LiveWeights, lora: Adapter | None, link: GroupLink
    ) -> None:
        self._job, self._weights, self._lora, self._link = job, weights, lora, link
        self._dtype = exported_dtype(job)
        self._buffer_bytes = job.sections.rollout.publish_buffer_mb * 2**20

    def write(self, order: ExportOrder) -> None:
        """Write all files of the export except export.json into the order's folder, and sync them.

        With LoRA, the order says whether to write the adapter alone or the merged model. Raises
        ExportError or Preempted, on all ranks.
        """
        folder = Path(order.folder)
        with long_work(self._link):
            if self._lora is None:
                self._write_live(folder)
            elif order.adapter:
                self._write_adapter(folder, self._lora.factors())
            else:
                self._write_merged(folder, self._lora.factors())

    def _write_live(self, folder: Path) -> None:
        """Write the weights of a model without LoRA, each rank from its own shards."""
        tensors, link = self._weights.tensors(), self._link
        try:
            plan = plan_of(tensors, link.rank, link.gather, getattr(torch, self._dtype))
        except ShardsUnclear as e:
            raise ExportError(str(e)) from e
        files = self._create(folder, plan.image)
        trained = getattr(torch, trained_dtype(self._job))

        def as_trained(some: Tensors) -> Tensors:
            """Cast tensors to the training dtype, before they are cast to the export's dtype.

            This affects only tensors that are not trained, which still have the dtype of their
            file.
            """
            return {name: t.detach().to(dtype_of(name, trained)) for name, t in some.items()}

        def store(part: ShardPlan) -> None:
            store_shards(
                part, tensors, files.store, self._buffer_bytes, as_trained, files.abandoned
            )
            files.raise_if_failed()

        # Write in rounds, with all ranks waiting for each other after each. A rank with a slow disk
        # then cannot make the others' all-gather time out. Ranks with fewer rounds add empty
        # rounds.
        rounds = list(_rounds(plan, tensors, self._buffer_bytes))
        missing = max(link.gather(len(rounds))) - len(rounds)
        rounds += missing * [replace(plan, own=[], gathered=[])]
        for part in rounds:
            self._on_all(functools.partial(store, part))

    def _write_adapter(self, folder: Path, factors: Factors) -> None:
        self._on_leader(
            folder, lambda: write_adapter_files(self._job, folder, factors.in_peft_format())
        )

    def _write_merged(self, folder: Path, factors: Factors) -> None:
        """Merge the LoRA adapter into the base model, and write the merged model. Each rank handles
        some of the tensors.

        The base weights are read from the model's files, because those in memory may have been
        rounded.
        """
        job, link = self._job, self._link
        factors = Factors(factors.lora, {name: t.cpu() for name, t in factors.tensors.items()})

        def open_model() -> MergedModel:
            return MergedModel(factors, find_base(job), job.get("training.dtype"))

        model = self._on_all(lambda: patiently(model_folder(job), open_model))
        image = Image(export_specs(model.shapes, self._dtype))
        files = self._create(folder, image)
        ranks = len(link.gather(None))

        def store() -> None:
            # Divide the bytes into one equal range per rank. A tensor belongs to the rank in whose
            # range it starts.
            for name, span in image.tensors.items():
                owner = span.start * ranks // image.nbytes
                if owner == link.rank and not files.abandoned():
                    values = model.tensor(name).to(dtype_of(name, files.dtype))
                    files.store(name, span.start, values.reshape(-1))
            files.raise_if_failed()

        self._on_all(store)

    def _create(self, folder: Path, image: Image) -> _WeightFiles:
        """Have rank 0 write the config and tokenizer, and create the empty weight files."""
        job = self._job
        specs = {name: (t.dtype, t.shape) for name, t in image.tensors.items()}
        layout = Layout(specs, job.sections.export.max_shard_size_gb)
        files = _WeightFiles(folder, layout, image, self._dtype)

        def create() -> None:
            write_side_files(folder, layout, model_folder(job), self._dtype, image_limit(job))
            files.create()

        self._on_leader(folder, create)
        return files

    def _on_leader(self, folder: Path, write: Callable[[], None]) -> None:
        """Run `write` on rank 0 and sync `folder`, while the other ranks wait."""

        def durably() -> None:
            # Fail if the folder is missing, instead of letting `write` create it. Rollout may have
            # given up this export, or the folder may not be shared with this node.
            folder.stat()
            write()
            fsync_tree(folder)

        def write_if_leader() -> None:
            if self._link.is_leader:
                patiently(folder, durably)

        self._on_all(write_if_leader)

    def _on_all(self, work: Callable[[], T]) -> T:
        """Run `work` on every rank, and return its result once all ranks have finished.

        If it fails on any rank, all ranks raise ExportError.
        """
        try:
            result, problem = work(), ""
        except (ConfigError, ExportError, ModelConfigError, OSError) as e:
            result, problem = None, str(e) or repr(e)
        preemption.check(self._link)
        problems = [p for p in self._link.gather(problem) if p]
        if problems:
            raise ExportError(problems[0])
        return cast("T", result)


class _WeightFiles:
    """Writes tensors into the safetensors files of an export, which may be several.

    Callers give byte offsets in `image`, which lays out all tensors as if in a single file. This
    class translates them into offsets in the actual files of `layout`.
    """

    def __init__(self, folder: Path, layout: Layout, image: Image, dtype: str) -> None:
        self._folder, self._layout, self._image, self._dtype_name = folder, layout, image, dtype
        self.dtype: torch.dtype = getattr(torch, dtype)
        self._error: Exception | None = None

    def create(self) -> None:
        """Create each file at its full size, and write its header.

        The size is set first. An NFS client pads a page beyond the end of a file with zeros, and
        may later write those zeros over the bytes that another node has written.
        """
        for name, image in self._layout.files.items():
            with open(self._folder / name, "wb") as file:
                file.truncate(image.nbytes)
            _write_at(self._folder / name, 0, memoryview(image.header))

    def store(self, tensor: str, start: int, values: torch.Tensor) -> None:
        """Write `values`, a part of `tensor` that begins at byte `start` of the image. Thread-safe.

        An error is not raised but kept for `raise_if_failed`, because this rank must still join the
        other ranks' all-gathers.
        """
        name = self._layout.file_of[tensor]
        start += self._layout.files[name].tensors[tensor].start - self._image.tensors[tensor].start
        path = self._folder / name
        data = values.view(torch.uint8).numpy().data

        def write() -> None:
            if not self.abandoned():
                _write_at(path, start, data)

        try:
            if not is_finite(values):
                raise not_finite(tensor, self._dtype_name)
            patiently(path, write)
        except (ExportError, OSError) as e:
            self._error = self._error or e

    def abandoned(self) -> bool:
        """Return whether to stop, because a write has failed or the job is being preempted."""
        return self._error is not None or preemption.noticed()

    def raise_if_failed(self) -> None:
        if self.abandoned():
            raise self._error or ExportError("the job exits")


def _write_at(path: Path, offset: int, data: memoryview) -> None:
    """Write `data` at `offset` of an existing file, and sync it.

    Each call is durable on its own, so after a storage failure only that call needs repeating. Each
    call also opens the file anew, so it fails once rollout has given up this export and deleted the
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


def _rounds(plan: ShardPlan, tensors: Tensors, buffer_bytes: int) -> Iterator[ShardPlan]:
    """Divide `plan` into smaller plans, in each of which all all-gathers precede the writes.

    The first plan has this rank's own shards and needs no all-gather. Each of the others gathers
    one batch of tensors and then writes it.
    """
    yield replace(plan, gathered=[])
    parts = {part.name: part for part in plan.gathered}
    for names in chunks({name: tensors[name] for name in parts}, buffer_bytes):
        yield replace(plan, own=[], gathered=[parts[name] for name in names])
