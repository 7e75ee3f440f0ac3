"""Exports of LoRA adapters. An adapter cannot be recovered from the merged weights that serving
holds, so the trainer stores it in the run folder with each version."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.config.derived.lora import LoraRecord
from torchtitan_rl_ft.config.derived.model_folder import metadata_folder, source_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.export.processors import image_limit, limit_images
from torchtitan_rl_ft.export.writer import (
    ExportError,
    Weights,
    export_folder,
    write_json,
    write_weights,
)
from torchtitan_rl_ft.files import replacing_folder
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.files import ADAPTER_FILE, TOKENIZER_PATTERNS, copy_metadata
from torchtitan_rl_ft.models.hub import is_hub_name
from torchtitan_rl_ft.models.peft import ADAPTER_WEIGHTS, exported_name, peft_config
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.tensor_files import TensorFile, TensorFileError

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

EARLIER_KEPT = 2


def beside(merged: Path) -> Path:
    """Where a run exports the adapter of a merged export."""
    return Path(f"{merged}_adapter")


def store_published(run: RunFolder, version: Version, adapter: Weights) -> None:
    """Raises ExportError, OSError."""
    with replacing_folder(stored_folder(run, version)) as folder:
        write_weights(folder / ADAPTER_WEIGHTS, adapter, "float32")
    # Only earlier steps, so that a group that wakes up late removes nothing that is needed.
    steps = {path: int(path.name.split("-")[1]) for path in run.adapters.glob("*step-*-*")}
    earlier = sorted({step for step in steps.values() if step < version.step})
    for path, step in steps.items():
        if step in earlier[:-EARLIER_KEPT]:
            shutil.rmtree(path, ignore_errors=True)


def export_published(
    job: Resolved, version: Version, target: Path, extra: Mapping[str, Any]
) -> None:
    """Raises ExportError."""
    record = {**extra, "run": str(job.run_folder.path), **version.to_json()}
    try:
        with closing(TensorFile(stored_folder(job.run_folder, version) / ADAPTER_WEIGHTS)) as file:
            specs = {name: (span.dtype, span.shape) for name, span in file.tensors.items()}
            write_adapter(job, target, Weights(specs, map(file.raw, sorted(specs))), record)
    except (ConfigError, OSError, TensorFileError) as e:
        raise ExportError(f"cannot export the adapter of step {version.step}: {e}") from e


def write_adapter(
    job: Resolved, target: Path, adapter: Weights, record: Mapping[str, Any], dtype: str = "float32"
) -> None:
    """Write a folder that PEFT loads, atomically. Raises ConfigError, ExportError."""
    base = job.sections.model.hf_assets_path
    base = base if is_hub_name(base) else str(source_folder(job).absolute())
    with export_folder(target, dtype, record) as folder:
        if (recorded := LoraRecord.read(job)) is None:
            raise ExportError(f"{metadata_folder(job)} describes no adapter")
        model = read_architecture(metadata_folder(job))
        config = peft_config(recorded.lora, model, base, recorded.text_only)
        specs = {exported_name(k, model, recorded.text_only): v for k, v in adapter.specs.items()}
        adapter = Weights(specs, adapter.data)  # all keys change alike, so they keep their order
        max_pixels = image_limit(job)
        if recorded.own_tokenizer or job.sections.data.chat_template or max_pixels:
            copy_metadata(metadata_folder(job), folder, TOKENIZER_PATTERNS)
        if max_pixels:
            copy_metadata(metadata_folder(job), folder, ["*processor_config.json"])
            limit_images(folder, metadata_folder(job), max_pixels)
        write_json(folder / ADAPTER_FILE, config | {"revision": job.get("model.revision") or None})
        write_weights(folder / ADAPTER_WEIGHTS, adapter, dtype)


def stored_folder(run: RunFolder, version: Version) -> Path:
    return run.adapters / f"step-{version.step}-{version.history_id[:8]}"
