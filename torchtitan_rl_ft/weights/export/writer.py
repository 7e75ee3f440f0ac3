"""Writes an export: a Hugging Face model folder, plus a record of where its weights came from.

`write_export` writes a whole export from one process, as `torchtitan export` does. During a job,
the trainer's ranks write the files instead (trainer/publishing/export_writer.py), and rollout
completes the folder with `adopt_export`. In both cases, an earlier export is replaced atomically.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.files import atomic_folder, copy_tree, fsync_tree, replace_folder
from torchtitan_rl_ft.base.liveness.progress import SyncingWriter
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.models.architecture import is_stored_buffer
from torchtitan_rl_ft.models.files import copy_metadata
from torchtitan_rl_ft.models.headers import INDEX_FILE
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config
from torchtitan_rl_ft.weights.dtype_casts import CastUnknown, cast
from torchtitan_rl_ft.weights.export.as_trained import GENERATION_FILE, UNCHANGED, AsTrained
from torchtitan_rl_ft.weights.export.card import CARD_FILE, is_users
from torchtitan_rl_ft.weights.export.layout import Layout, Specs
from torchtitan_rl_ft.weights.export.processors import limit_images
from torchtitan_rl_ft.weights.image import Image
from torchtitan_rl_ft.weights.tensor_files import has_non_finite

RECORD_FILE = "export.json"
DTYPES = {"float32": "F32", "bfloat16": "BF16", "float16": "F16"}
_WRITER = "torchtitan_rl_ft"


class ExportError(Exception):
    """The export could not be written. An earlier export at the same path is unchanged."""


@dataclass(frozen=True)
class Weights:
    """The tensors to export: their names, dtypes and shapes (`specs`), and their bytes."""

    specs: Specs
    data: Iterable[Any]
    """The raw bytes of each tensor, in the order of the sorted names. This may be lazy."""

    @property
    def dtype(self) -> str:
        """The dtype that the weights share, or "float32" if they have several.

        Stored buffers, such as a router's bias, are ignored because they are always float32.
        """
        stored = {kind for name, (kind, _) in self.specs.items() if not is_stored_buffer(name)}
        return next((name for name, kind in DTYPES.items() if stored == {kind}), "float32")

    def specs_in(self, dtype: str) -> Specs:
        """Return the dtype and shape that each of these tensors has in an export in `dtype`."""
        return export_specs({name: shape for name, (_, shape) in self.specs.items()}, dtype)


def export_specs(shapes: Mapping[str, Sequence[int]], dtype: str) -> Specs:
    """Return the safetensors dtype and the shape of each tensor, for an export in `dtype`.

    Stored buffers, such as a router's bias, stay in float32.
    """
    return {n: ("F32" if is_stored_buffer(n) else DTYPES[dtype], s) for n, s in shapes.items()}


def write_export(
    target: Path,
    weights: Weights,
    *,
    metadata: Path,
    dtype: str | None,
    record: Mapping[str, Any],
    as_trained: AsTrained = UNCHANGED,
    max_shard_size_gb: float = 0.0,
    card: str = "",
) -> None:
    """Write `weights` as a Hugging Face model folder, which atomically replaces `target`.

    Errors from iterating over `weights.data` propagate.

    Args:
        metadata: The model folder from which to copy the config and the tokenizer.
        dtype: The dtype to cast the weights to, or None to keep theirs.
        record: The facts about the weights' origin to store in `export.json`.
        as_trained: The job's settings for the generation config and the image processor.
        max_shard_size_gb: The largest size of a weight file, or 0 for a single file.
        card: The text of the model card, if the export is to have one.

    Raises:
        ExportError: The export could not be written.
    """
    dtype = dtype or weights.dtype
    with export_folder(target, dtype, record, card) as folder:
        layout = Layout(weights.specs_in(dtype), max_shard_size_gb)
        data = iter(weights.data)
        write_side_files(folder, layout, metadata, dtype, as_trained)
        for name, image in layout.files.items():
            specs = {tensor: weights.specs[tensor] for tensor in image.tensors}
            write_weights(folder / name, Weights(specs, islice(data, len(specs))), dtype)
        if next(data, None) is not None:
            raise ValueError("the weights have more data than tensors")


def write_side_files(
    folder: Path, layout: Layout, metadata: Path, dtype: str, as_trained: AsTrained
) -> None:
    """Write the export's config, tokenizer, processor settings and weight index into `folder`.

    These are all files except the weights and `export.json`. Raises ModelConfigError or OSError.
    """
    _write_metadata(folder, metadata, dtype)
    write_json(folder / GENERATION_FILE, as_trained.generation_config(metadata))
    if as_trained.max_pixels:
        limit_images(folder, metadata, as_trained.max_pixels)
    index = layout.index()
    if index:
        write_json(folder / INDEX_FILE, index)


@contextmanager
def export_folder(
    target: Path, dtype: str, record: Mapping[str, Any], card: str = ""
) -> Generator[Path]:
    """Yield an empty folder for the caller to fill with an export's files.

    If the block succeeds, the folder gets `record` as its `export.json`, and atomically replaces
    `target`. Raises ExportError.
    """
    if dtype not in DTYPES:
        raise ExportError(f"cannot export as {dtype!r}: choose from {', '.join(DTYPES)}")
    try:
        check_target(target)
        with atomic_folder(target) as folder:
            yield folder
            _complete(folder, sorted(os.listdir(folder)), target, dtype, record, card)
    except (OSError, ModelConfigError, CastUnknown) as e:
        raise ExportError(f"cannot export to {target}: {e}") from e


def adopt_export(
    folder: Path, target: Path, dtype: str, record: Mapping[str, Any], card: str
) -> None:
    """Add `export.json` and the model `card` to a `folder` that the trainer's ranks have filled,
    and move the folder to `target`.

    If the storage fails, only these last steps are repeated, so the weights are not written again.
    The caller removes whatever is left at `folder` afterwards. Raises ExportError or OSError.
    """
    files = sorted(patiently(folder, lambda: os.listdir(folder)))

    def complete() -> None:
        # Remove the files that an earlier, failed call of this function has added.
        for name in set(os.listdir(folder)).difference(files):
            path = folder / name
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
        _complete(folder, files, target, dtype, record, card)
        fsync_tree(folder)
        # If the export was given up and its folder deleted meanwhile, copying the user's files has
        # recreated the folder without `export.json`. Fail in that case.
        (folder / RECORD_FILE).stat()

    patiently(folder, complete)
    replace_folder(folder, target)


def _complete(
    folder: Path, files: list[str], target: Path, dtype: str, record: Mapping[str, Any], card: str
) -> None:
    """Write `export.json`, which lists the export's own `files`, and copy into `folder` the files
    that the user added to the earlier export at `target`. Their model card replaces `card`."""
    if card and not is_users(target / CARD_FILE):
        (folder / CARD_FILE).write_text(card, encoding="utf-8")
        files = sorted([*files, CARD_FILE])
    own = {"dtype": dtype, "written_by": _WRITER, "files": files}
    write_json(folder / RECORD_FILE, {**record, **own})
    # Check the target again, because it may have changed in the minutes that writing took.
    check_target(target)
    _keep_added_files(target, folder)


def run_digest(run: Path) -> str:
    """Stands for the run folder in `export.json`, which gets published with the model."""
    return hashlib.sha256(bytes(run)).hexdigest()[:16]


def read_record(folder: Path) -> dict[str, Any] | None:
    """Return the content of `export.json` in `folder`, or None if that holds no export."""
    try:
        record = json.loads(patiently(folder, (folder / RECORD_FILE).read_bytes))
    except (OSError, ValueError):
        return None
    return record if isinstance(record, dict) and record.get("written_by") == _WRITER else None


def check_target(target: Path) -> None:
    """Raise ExportError unless an export may replace `target`.

    It may if `target` does not exist, is an empty folder, or is an earlier export, and if it is
    neither the working directory nor a mount point. Raises OSError if `target` cannot be read.
    """
    if not target.exists():
        return
    if not target.is_dir() or (os.listdir(target) and read_record(target) is None):
        raise ExportError(f"{target} exists and is not an export: name a new folder")
    if target.samefile(".") or target.resolve().is_mount():
        raise ExportError(
            f"{target} is the working directory or a mount point, so it cannot be replaced: name "
            "a new folder inside it"
        )


def _write_metadata(folder: Path, source: Path, dtype: str) -> None:
    """Copy the config and tokenizer from `source`, and set the config's dtype."""
    config = read_hf_config(source)
    copy_metadata(source, folder)
    # The config's dtype has two keys: transformers 5 reads "dtype", and 4 reads "torch_dtype".
    for name in ("text_config", "vision_config"):
        part = config.get(name)
        if part:
            for key in part.keys() & {"dtype", "torch_dtype"}:
                part[key] = dtype
    write_json(folder / "config.json", {**config, "dtype": dtype, "torch_dtype": dtype})


def write_weights(path: Path, weights: Weights, dtype: str) -> None:
    """Write `weights` to one safetensors file in `dtype`, a tensor at a time.

    The safetensors library is not used, because it needs all tensors in memory at once. Raises
    ExportError if a tensor is not finite in `dtype`.
    """
    image = Image(weights.specs_in(dtype))
    with open(path, "wb") as plain, SyncingWriter(plain) as file:
        file.write(image.header)
        for name, raw in zip(image.tensors, weights.data, strict=True):
            kind = image.tensors[name].dtype
            converted = cast(raw, weights.specs[name][0], kind)
            if has_non_finite(converted, kind):
                raise not_finite(name, dtype)
            file.write(converted)


def not_finite(tensor: str, dtype: str) -> ExportError:
    """Return the error for a tensor that contains NaN or infinity after the cast to `dtype`."""
    return ExportError(f"{tensor} is not finite in {dtype}: export another dtype or step")


def _keep_added_files(old: Path, new: Path) -> None:
    """Copy the files that the user added to the export `old`, such as a model card, into `new`."""
    record = read_record(old)
    if record is None:
        return
    ours = [*record.get("files", []), *os.listdir(new)]
    if is_users(old / CARD_FILE):
        ours = [name for name in ours if name != CARD_FILE]
    copy_tree(old, new, skip=ours, keep_links=True)


def write_json(path: Path, data: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(data, indent=2) + "\n")
