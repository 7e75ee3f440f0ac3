"""Exports a version that the engines got only in rounded form, from its adapter or checkpoint.

The rollout role does not import torch, so it runs this module as a process:

    python -m torchtitan_rl_ft.export.unrounded RUN OUT RECORD
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from safetensors.torch import load_file

from torchtitan_rl_ft.config.derived.lora import LoraRecord
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.published import configured_dtype
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.export.adapters import stored_folder
from torchtitan_rl_ft.export.checkpoint import export_checkpoint, find_base
from torchtitan_rl_ft.export.merging import Factors
from torchtitan_rl_ft.export.processors import image_limit
from torchtitan_rl_ft.export.writer import ExportError, write_export
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.peft import ADAPTER_WEIGHTS, peft_key
from torchtitan_rl_ft.storage.pause import patiently
from torchtitan_rl_ft.version import Version


def export(run: Path, out: Path, record: Mapping[str, Any]) -> None:
    """`record` names the version. Raises ConfigError, ExportError, ModelConfigError, OSError."""
    job, version = Resolved.read(run), Version(record["step"], record["token"])
    if (recorded := LoraRecord.read(job)) is None:
        export_checkpoint(run, out, step=version.step, record={**record, "source": "checkpoint"})
        return
    stored = load_file(stored_folder(job.run_folder, version) / ADAPTER_WEIGHTS)
    tensors = {name: stored[peft_key(name)] for name in recorded.lora.factor_shapes()}
    write_export(
        out,
        Factors(recorded.lora, tensors).merge_folder(find_base(job), job.get("training.dtype")),
        metadata=model_folder(job),
        dtype=configured_dtype(job),
        record={**record, "source": "adapter"},
        max_pixels=image_limit(job),
    )


if __name__ == "__main__":
    try:
        run, out, record = sys.argv[1:]
        patiently(out, lambda: export(Path(run), Path(out), json.loads(record)))
    except (ConfigError, ExportError, ModelConfigError, OSError) as e:
        sys.exit(str(e))
