"""Records which model a run started from, and recognizes that model in any folder.

A path does not identify a model: the folder may have moved, or hold other weights by now. So the
run keeps the model's small files and a digest of its weights, and a resume compares those.
"""

from __future__ import annotations

import os
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.files import atomic_folder
from torchtitan_rl_ft.config.derived.converted_model import adapter_tokenizer, job_conversion
from torchtitan_rl_ft.config.derived.lora import (
    PATH_KEY,
    LoraRecord,
    differences,
    job_lora,
    keeps_base_as_reference,
)
from torchtitan_rl_ft.config.derived.model_folder import (
    has_trainers,
    metadata_folder,
    model_folder,
    source_folder,
)
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.families.wrapped import WrappedArchitecture
from torchtitan_rl_ft.models.files import copy_metadata, has_weights
from torchtitan_rl_ft.models.hf_config import (
    config_digest,
    configured_token_ids,
    read_hf_config,
    read_json,
)
from torchtitan_rl_ft.models.peft import ADAPTER_WEIGHTS, is_for_text_model
from torchtitan_rl_ft.models.tokenizer import named_tokens, tokenizer_query
from torchtitan_rl_ft.models.vision import pixel_settings
from torchtitan_rl_ft.task.chat.chat_template import ChatTemplate
from torchtitan_rl_ft.weights.initial_adapter import keep_initial_adapter
from torchtitan_rl_ft.weights.initial_checkpoint import InitialCheckpoint
from torchtitan_rl_ft.weights.model_digest import DIGEST_FILE, weights_digest


def record_model(resolved: Resolved, *, fresh: bool) -> None:
    """Keep the model's config, its tokenizer and a digest of its weights in the run folder.

    A resume compares its model with them, and exports outlive the user's model folder. Unless the
    run is `fresh`, an existing record stays. Raises ModelConfigError, OSError.
    """
    source, target = model_folder(resolved), metadata_folder(resolved)
    kept = None if has_trainers(resolved) else LoraRecord.read(resolved)
    if kept and kept.own_tokenizer:
        return  # the folder's checkpoints need the adapter's tokenizer, which this job lacks
    trains = has_trainers(resolved) and has_weights(source)
    initial = _new_initial(resolved) if fresh else InitialCheckpoint.of_run(resolved)
    if fresh or not (target / DIGEST_FILE).exists():
        with atomic_folder(target) as copy:
            copy_metadata(source, copy)
            if trains:
                (copy / DIGEST_FILE).write_text(weights_digest(source))
            lora = _lora_record(resolved, source_folder(resolved))
            if lora is not None:
                if not fresh and keeps_base_as_reference(resolved):
                    lora = replace(lora, kl_to_initial=False)
                lora.write(copy)
    elif pixel_settings(target) != pixel_settings(source):  # the run reads no images
        (target / "processor_config.json").unlink(missing_ok=True)
        copy_metadata(source, target, ["*processor_config.json"])
    if initial:
        initial.write(target)
    query = tokenizer_query(source)
    if query:
        query.keep_in(target)
    model = read_architecture(source) if trains else None
    if isinstance(model, WrappedArchitecture):
        model.shapes_query.keep_in(target)
    keep_initial_adapter(resolved)


def model_differences(
    earlier: Resolved, resolved: Resolved, source: Path | None = None
) -> list[str]:
    """Name the parts in which the job's model differs from the run's, such as "weights".

    What the run has not recorded is read from the `earlier` job's model folder, if that exists.
    `source` stands in for a model that the job has not provided yet, and may lack weights.

    Raises ModelConfigError, OSError, and ConfigError for another LoRA adapter.
    """
    kept, old = metadata_folder(resolved), model_folder(earlier)
    new = source or source_folder(resolved)
    found = []
    reference = next((f for f in (kept, old) if (f / "tokenizer.json").exists()), None)
    if reference:
        with tempfile.TemporaryDirectory() as scratch:
            now = _metadata(job_conversion(resolved, new).preview(Path(scratch)))
        found = [part for part, value in _metadata(reference).items() if value != now[part]]
    saw_none = earlier.sections.data.images == "none"
    if "image processor" in found and reference and (saw_none or not pixel_settings(reference)):
        found.remove("image processor")
    if "config.json" not in found:  # another adapter may be why the tokenizer differs
        _require_same_lora(resolved, new)
    if source is not None and not has_weights(source):
        return found
    if (kept / DIGEST_FILE).exists():
        digest = (kept / DIGEST_FILE).read_text()
    elif old != new and has_weights(old):
        digest = weights_digest(old)
    else:
        return found
    return found if digest == weights_digest(new) else ["weights", *found]


def _new_initial(resolved: Resolved) -> InitialCheckpoint | None:
    """Identify the checkpoint that a new run starts from, so that a resume can tell if it was
    replaced."""
    named = InitialCheckpoint.named_by(resolved)
    return named and replace(named, path=os.path.abspath(named.path), digest=named.digest_now())


def _lora_record(resolved: Resolved, source: Path) -> LoraRecord | None:
    """Describe the job's adapter and its initial weights. Returns None for a job without LoRA."""
    if not has_trainers(resolved):  # the folder may hold the checkpoints of another job
        return LoraRecord.read(resolved)
    lora = job_lora(resolved, source)
    if lora is None:
        return None
    path = resolved.sections.lora.adapter_path
    if not path:
        return LoraRecord(lora, "")
    return LoraRecord(
        lora,
        weights_digest(Path(path), [ADAPTER_WEIGHTS]),
        own_tokenizer=adapter_tokenizer(resolved) is not None,
        text_only=is_for_text_model(Path(path), lora),
        kl_to_initial=True,
    )


def _require_same_lora(resolved: Resolved, source: Path) -> None:
    """Raise ConfigError if the run's checkpoints belong to another adapter, or to none."""
    old, new = LoraRecord.read(resolved), _lora_record(resolved, source)
    if old is None or new is None:
        key = PATH_KEY if resolved.get(PATH_KEY) else "lora.rank"
        found = {} if old is new else {key: "a LoRA adapter" if old else "no LoRA adapter"}
    elif old.initial != new.initial:
        found = {PATH_KEY: f"{'another' if old.initial else 'no'} initial adapter"}
    else:
        found = differences(old.lora, new.lora)
    for key, had in found.items():
        raise ConfigError(
            f"cannot resume with {resolved.where(key)}: the run in {resolved.run_folder.path} has "
            f"{had}; restore the earlier value, or set job.dump_folder to another folder"
        )


def _metadata(folder: Path) -> dict[str, Any]:
    """Return what identifies a model apart from its weights, by the name that the user is told."""
    try:
        template = ChatTemplate.of(folder).definition
    except ValueError:  # a job that uses the template reports this
        template = None
    return {
        "config.json": config_digest(read_hf_config(folder), ""),
        "tokenizer": read_json(folder / "tokenizer.json") | {"truncation": None, "padding": None},
        "chat template": template,
        "image processor": pixel_settings(folder),
        "end tokens": (
            configured_token_ids(folder, "eos_token_id"),
            named_tokens(folder).get("eos_token"),
        ),
    }
