"""How a job changes the model that it names: see `models/conversion.py`."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.config.derived.lora import PATH_KEY, LoraRecord
from torchtitan_rl_ft.config.derived.model_folder import (
    metadata_folder,
    model_errors,
    preview_folder,
    source_folder,
)
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.toml_file import decoded
from torchtitan_rl_ft.models.conversion import Conversion
from torchtitan_rl_ft.models.files import TOKENIZER_PATTERNS
from torchtitan_rl_ft.models.hf_config import ModelConfigError, optional_json, read_json

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

TEMPLATE_KEY = "data.chat_template"
_TEMPLATE_FILE, _SETTINGS = "chat_template.jinja", "tokenizer_config.json"


def job_conversion(resolved: Resolved, source: Path | None = None) -> Conversion:
    """The conversion of the job's model, or of its preview in `source`. Raises ConfigError,
    ModelConfigError, OSError."""
    adapter = adapter_tokenizer(resolved)
    conversion = Conversion.of(source or source_folder(resolved), adapter)
    if not resolved.get(TEMPLATE_KEY):
        return conversion
    _, text = own_template(resolved)
    files = {n: data for n, data in conversion.metadata.items() if "chat_template" not in n}
    files[_TEMPLATE_FILE] = text.encode()
    owner = adapter if adapter and (adapter / _SETTINGS).exists() else conversion.source
    settings = optional_json(owner / _SETTINGS)
    if settings:  # some programs look only there
        files[_SETTINGS] = json.dumps(settings | {"chat_template": text}, indent=2).encode()
    return replace(conversion, metadata=files, needed=True)


def own_template(resolved: Resolved) -> tuple[str, str]:
    """The name for messages and the text of the job's own chat template. Raises ConfigError."""
    value, where = resolved.get(TEMPLATE_KEY), resolved.where(TEMPLATE_KEY)
    if "{{" in value or "{%" in value:
        return f"{TEMPLATE_KEY} ({resolved.origins[TEMPLATE_KEY]})", value
    if value.endswith(".json"):
        raise ConfigError(f"{where}: save the template itself, without JSON, as a .jinja file")
    try:
        return value, decoded(value, Path(value).read_bytes())
    except OSError as e:
        raise ConfigError(
            f"{where}: {e.strerror}; give a Jinja file or its text{kept_template(resolved)}"
        ) from None


def kept_template(resolved: Resolved) -> str:
    """For a message: where the run keeps its chat template, if it has such a file."""
    path = metadata_folder(resolved) / _TEMPLATE_FILE
    return f" (the run's copy is {path})" * path.exists()


def converted_preview(resolved: Resolved, scratch: Path, *, required: bool = False) -> Path:
    """As `preview_folder`, with the config and tokenizer that the job's roles would read."""
    source = preview_folder(resolved, scratch, required=required)
    if not source.exists():
        return source
    with model_errors(resolved):
        return job_conversion(resolved, source).preview(scratch)


def adapter_tokenizer(resolved: Resolved) -> Path | None:
    """The initial adapter's folder, if the job uses tokenizer files in it. A run that began without
    them continues so. Raises ConfigError, OSError."""
    path = resolved.sections.lora.adapter_path
    files = [file for pattern in TOKENIZER_PATTERNS if path for file in glob(Path(path), pattern)]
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
