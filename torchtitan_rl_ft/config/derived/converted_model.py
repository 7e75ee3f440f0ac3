"""How a job changes the model that it names: see `models/conversion.py`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.derived.lora import PATH_KEY, LoraRecord
from torchtitan_rl_ft.config.derived.model_folder import (
    model_errors,
    preview_folder,
    source_folder,
)
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.models.conversion import Conversion
from torchtitan_rl_ft.models.files import TOKENIZER_PATTERNS
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_json

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved


def job_conversion(resolved: Resolved, source: Path | None = None) -> Conversion:
    """The conversion of the job's model, or of its preview in `source`. Raises ConfigError,
    ModelConfigError, OSError."""
    return Conversion.of(source or source_folder(resolved), adapter_tokenizer(resolved))


def converted_preview(resolved: Resolved, scratch: Path, *, required: bool = False) -> Path:
    """As `preview_folder`, with the config and tokenizer that the job's roles would read."""
    source = preview_folder(resolved, scratch, required=required)
    if not source.exists():
        return source
    with model_errors(resolved):
        return Conversion.of(source, adapter_tokenizer(resolved)).preview(scratch)


def adapter_tokenizer(resolved: Resolved) -> Path | None:
    """The initial adapter's folder, if the job uses tokenizer files in it. A run that began without
    them continues so. Raises ConfigError, OSError."""
    path = resolved.sections.lora.adapter_path
    files = [file for pattern in TOKENIZER_PATTERNS if path for file in Path(path).glob(pattern)]
    recorded = LoraRecord.read(resolved) if files and holds_run(resolved) else None
    if not files or (recorded and not recorded.own_tokenizer):
        return None
    try:  # a later error would name a copy
        for file in files:
            if file.suffix == ".json":
                read_json(file)
    except ModelConfigError as e:
        raise ConfigError(f"{resolved.where(PATH_KEY)}: {e}") from None
    return Path(path)
