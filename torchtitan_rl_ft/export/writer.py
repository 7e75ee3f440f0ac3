"""Write an export: a Hugging Face model folder, and a record of where its weights came from."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.data.codec import Codec
from torchtitan_rl_ft.export.layout import Layout, Specs
from torchtitan_rl_ft.export.processors import limit_images
from torchtitan_rl_ft.files import atomic_folder, copy_tree, fsync_tree, replace_folder
from torchtitan_rl_ft.liveness.progress import SyncingWriter
from torchtitan_rl_ft.models.architecture import is_stored_buffer
from torchtitan_rl_ft.models.files import INDEX_FILE, copy_metadata
from torchtitan_rl_ft.models.hf_config import (
    ModelConfigError,
    read_hf_config,
    read_json,
)
from torchtitan_rl_ft.models.served_model import text_config
from torchtitan_rl_ft.storage.pause import patiently
from torchtitan_rl_ft.weights.dtype_casts import CastUnknown, cast
from torchtitan_rl_ft.weights.image import Image
from torchtitan_rl_ft.weights.tensor_files import has_non_finite

RECORD_FILE = "export.json"
DTYPES = {"float32": "F32", "bfloat16": "BF16", "float16": "F16"}
_WRITER = "torchtitan_rl_ft"


class ExportError(Exception):
    """No export was written. An earlier one at the same place is unchanged."""


@dataclass(frozen=True)
class Weights:
    specs: Specs
    data: Iterable[Any]
    """The raw bytes of each tensor, in the order of the sorted names."""

    @property
    def dtype(self) -> str:
        """The dtype of all tensors but the stored buffers, or float32 if they differ."""
        stored = {kind for name, (kind, _) in self.specs.items() if not is_stored_buffer(name)}
        return next((name for name, kind in DTYPES.items() if stored == {kind}), "float32")

    def specs_in(self, dtype: str) -> Specs:
        return export_specs({name: shape for name, (_, shape) in self.specs.items()}, dtype)


def export_specs(shapes: Mapping[str, Sequence[int]], dtype: str) -> Specs:
    """The tensors of an export whose weights have `dtype`."""
    return {n: ("F32" if is_stored_buffer(n) else DTYPES[dtype], s) for n, s in shapes.items()}


def write_export(
    target: Path,
    weights: Weights,
    *,
    metadata: Path,
    dtype: str | None,
    record: Mapping[str, Any],
    max_pixels: int | None = None,
    max_shard_size_gb: float = 0.0,
) -> None:
    """Write `weights`, with the config and tokenizer of the folder `metadata`, atomically.

    Without a `dtype` the weights keep theirs. `max_pixels` is the job's `image_limit`. Raises
    ExportError and what `weights.data` raises.
    """
    dtype = dtype or weights.dtype
    with export_folder(target, dtype, record) as folder:
        layout = Layout(weights.specs_in(dtype), max_shard_size_gb)
        data = iter(weights.data)
        write_side_files(folder, layout, metadata, dtype, max_pixels)
        for name, image in layout.files.items():
            specs = {tensor: weights.specs[tensor] for tensor in image.tensors}
            write_weights(folder / name, Weights(specs, islice(data, len(specs))), dtype)
        if next(data, None) is not None:
            raise ValueError("the weights have more data than tensors")


def write_side_files(
    folder: Path, layout: Layout, metadata: Path, dtype: str, max_pixels: int | None
) -> None:
    """Write everything except the weights and the record. Raises ModelConfigError, OSError."""
    _write_metadata(folder, metadata, dtype)
    if max_pixels:
        limit_images(folder, metadata, max_pixels)
    if index := layout.index():
        write_json(folder / INDEX_FILE, index)


@contextmanager
def export_folder(target: Path, dtype: str, record: Mapping[str, Any]) -> Generator[Path]:
    """Yield an empty folder that then gets its record and replaces `target`. Raises ExportError."""
    if dtype not in DTYPES:
        raise ExportError(f"cannot export as {dtype!r}: choose from {', '.join(DTYPES)}")
    try:
        check_target(target)
        with atomic_folder(target) as folder:
            yield folder
            _complete(folder, sorted(os.listdir(folder)), target, dtype, record)
    except (OSError, ModelConfigError, CastUnknown) as e:
        raise ExportError(f"cannot export to {target}: {e}") from e


def adopt_export(folder: Path, target: Path, dtype: str, record: Mapping[str, Any]) -> None:
    """Like `export_folder`, for a folder that other processes have filled. The caller removes what
    is left of it. Failing storage costs no second write. Raises ExportError, OSError."""
    files = sorted(patiently(folder, lambda: os.listdir(folder)))

    def complete() -> None:
        for name in set(os.listdir(folder)).difference(files):  # of an attempt that has failed
            path = folder / name
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
        _complete(folder, files, target, dtype, record)
        fsync_tree(folder)
        (folder / RECORD_FILE).stat()  # copying would create anew a folder that was given up

    patiently(folder, complete)
    replace_folder(folder, target)


def _complete(
    folder: Path, files: list[str], target: Path, dtype: str, record: Mapping[str, Any]
) -> None:
    own = {"dtype": dtype, "written_by": _WRITER, "files": files}
    write_json(folder / RECORD_FILE, {**record, **own})
    check_target(target)  # writing can take minutes
    _keep_added_files(target, folder)


def read_record(folder: Path) -> dict[str, Any] | None:
    """The record of the export in `folder`, or None if it holds no export."""
    try:
        record = json.loads(patiently(folder, (folder / RECORD_FILE).read_bytes))
    except (OSError, ValueError):
        return None
    return record if isinstance(record, dict) and record.get("written_by") == _WRITER else None


def check_target(target: Path) -> None:
    """Only an empty folder or an earlier export may be replaced. Raises ExportError, OSError."""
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
    config = read_hf_config(source)
    copy_metadata(source, folder)
    # transformers 5 reads "dtype"; transformers 4 reads "torch_dtype".
    for name in ("text_config", "vision_config"):
        if part := config.get(name):
            for key in part.keys() & {"dtype", "torch_dtype"}:
                part[key] = dtype
    write_json(folder / "config.json", {**config, "dtype": dtype, "torch_dtype": dtype})
    path = folder / "generation_config.json"
    text = text_config(config)
    tokens = {key: text.get(key) for key in ("bos_token_id", "eos_token_id", "pad_token_id")}
    generation = read_json(path) if path.exists() else tokens
    # Training ends an answer at any end token, so the trained model may use any of them.
    listed = generation.get("eos_token_id")
    if listed is None:
        listed = []
    elif not isinstance(listed, list):
        listed = [listed]
    missing = [token for token in Codec.of(source).end_ids if token not in listed]
    if missing:
        generation["eos_token_id"] = [*listed, *missing]
    write_json(path, generation)


def write_weights(path: Path, weights: Weights, dtype: str) -> None:
    """Stream the file: safetensors' own writer needs all tensors in memory at once."""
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
    return ExportError(f"{tensor} is not finite in {dtype}: export another dtype or step")


def _keep_added_files(old: Path, new: Path) -> None:
    """Carry over what the user added to an earlier export, such as a model card."""
    if (record := read_record(old)) is None:
        return
    ours = [*record.get("files", []), *os.listdir(new)]
    copy_tree(old, new, skip=ours, keep_links=True)


def write_json(path: Path, data: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(data, indent=2) + "\n")
