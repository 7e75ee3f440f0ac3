"""Records which model a run started from, and recognizes that model in any folder."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from xxhash import xxh3_128

from torchtitan_rl_ft.config.derived.model_folder import has_trainers, metadata_folder, model_folder
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.data.chat_template import ChatTemplate
from torchtitan_rl_ft.host.atomic_folder import atomic_folder
from torchtitan_rl_ft.models.files import copy_metadata, weight_files
from torchtitan_rl_ft.models.hf_config import (
    ModelConfigError,
    config_digest,
    configured_token_ids,
    read_hf_config,
    read_json,
)
from torchtitan_rl_ft.models.hub import has_weights
from torchtitan_rl_ft.models.tokenizer import named_tokens
from torchtitan_rl_ft.weights.tensor_files import TensorFile, TensorFileError

# Run folders store the digest, so its recipe must not change.
DIGEST_FILE = "weights.xxh3"
BLOCK_BYTES = 1 << 18
SAMPLE_BYTES = 1 << 28


def record_model(resolved: Resolved, *, fresh: bool) -> None:
    """Keep the model's config, its tokenizer and a digest of its weights in the run folder. Exports
    then outlive the user's model folder. Raises ModelConfigError, OSError."""
    source, target = model_folder(resolved), metadata_folder(resolved)
    if fresh or not (target / DIGEST_FILE).exists():
        with atomic_folder(target) as copy:
            copy_metadata(source, copy)
            if has_trainers(resolved) and has_weights(source):
                (copy / DIGEST_FILE).write_text(weights_digest(source))


def model_differences(earlier: Resolved, resolved: Resolved) -> list[str]:
    """The parts in which the job's model differs from the run's. What the run has not recorded is
    read from the `earlier` job's model folder, if it exists. Raises ModelConfigError, OSError."""
    kept, old, new = metadata_folder(resolved), model_folder(earlier), model_folder(resolved)
    found = []
    if reference := next((f for f in (kept, old) if (f / "tokenizer.json").exists()), None):
        before = _metadata(reference)
        found = [part for part, value in _metadata(new).items() if value != before[part]]
    if (kept / DIGEST_FILE).exists():
        digest = (kept / DIGEST_FILE).read_text()
    elif old != new and has_weights(old):
        digest = weights_digest(old)
    else:
        return found
    return found if digest == weights_digest(new) else ["weights", *found]


def weights_digest(folder: Path) -> str:
    """Hash evenly spaced blocks of every tensor, about SAMPLE_BYTES in all. The result does not
    depend on how the tensors are split into files. Raises ModelConfigError, OSError."""
    with ExitStack() as stack:
        try:
            files = [
                stack.enter_context(closing(TensorFile(folder / name)))
                for name in weight_files(folder)
            ]
        except TensorFileError as e:
            raise ModelConfigError(str(e)) from None
        tensors = {name: file.raw(name) for file in files for name in file.tensors}
        stride = BLOCK_BYTES * (1 + sum(map(len, tensors.values())) // SAMPLE_BYTES)
        digest = xxh3_128()
        for name in sorted(tensors):
            digest.update(name.encode())
            for start in range(0, len(tensors[name]), stride):
                digest.update(tensors[name][start : start + BLOCK_BYTES])
        return digest.hexdigest()


def _metadata(folder: Path) -> dict[str, Any]:
    try:
        template = ChatTemplate.of(folder).definition
    except ValueError:  # a job that uses the template reports this
        template = None
    return {
        "config.json": config_digest(read_hf_config(folder), ""),
        "tokenizer": read_json(folder / "tokenizer.json") | {"truncation": None, "padding": None},
        "chat template": template,
        "end tokens": (
            configured_token_ids(folder, "eos_token_id"),
            named_tokens(folder).get("eos_token"),
        ),
    }
