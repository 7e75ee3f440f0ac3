"""Exports of LoRA adapters, in PEFT's format."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.config.derived.lora import LoraRecord
from torchtitan_rl_ft.config.derived.model_folder import metadata_folder, source_folder
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.files import ADAPTER_FILE, TOKENIZER_PATTERNS, copy_metadata
from torchtitan_rl_ft.models.hub import is_hub_name
from torchtitan_rl_ft.models.peft import ADAPTER_WEIGHTS, exported_name, peft_config
from torchtitan_rl_ft.weights.export.as_trained import GENERATION_FILE, AsTrained
from torchtitan_rl_ft.weights.export.card import model_card
from torchtitan_rl_ft.weights.export.processors import limit_images
from torchtitan_rl_ft.weights.export.writer import (
    ExportError,
    Weights,
    export_folder,
    write_json,
    write_weights,
)

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved


def beside(merged: Path) -> Path:
    """Where a run exports the adapter of a merged export."""
    return Path(f"{merged}_adapter")


def write_adapter(
    job: Resolved, target: Path, adapter: Weights, record: Mapping[str, Any], dtype: str = "float32"
) -> None:
    """Write a folder that PEFT loads, atomically. Raises ConfigError, ExportError."""
    with export_folder(target, dtype, record, model_card(job, record, adapter=True)) as folder:
        write_adapter_files(job, folder, adapter, dtype)


def write_adapter_files(
    job: Resolved, folder: Path, adapter: Weights, dtype: str = "float32"
) -> None:
    """Everything except the record. Raises ConfigError, ExportError, ModelConfigError, OSError."""
    base = job.sections.model.hf_assets_path
    base = base if is_hub_name(base) else str(source_folder(job).absolute())
    recorded = LoraRecord.read(job)
    if recorded is None:
        raise ExportError(f"{metadata_folder(job)} describes no adapter")
    model = read_architecture(metadata_folder(job))
    config = peft_config(recorded.lora, model, base, recorded.text_only)
    specs = {exported_name(k, model, recorded.text_only): v for k, v in adapter.specs.items()}
    adapter = Weights(specs, adapter.data)  # all keys change alike, so they keep their order
    as_trained = AsTrained.of(job)
    max_pixels = as_trained.max_pixels
    copy_metadata(metadata_folder(job), folder, TOKENIZER_PATTERNS)
    if as_trained.stop_ids or as_trained.stop_strings or (folder / GENERATION_FILE).exists():
        write_json(folder / GENERATION_FILE, as_trained.generation_config(metadata_folder(job)))
    if max_pixels:
        copy_metadata(metadata_folder(job), folder, ["*processor_config.json"])
        limit_images(folder, metadata_folder(job), max_pixels)
    write_json(folder / ADAPTER_FILE, config | {"revision": job.get("model.revision") or None})
    write_weights(folder / ADAPTER_WEIGHTS, adapter, dtype)
