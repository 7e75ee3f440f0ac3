"""Which files of a Hugging Face folder make up the model, and whether they fit its config."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.models.architecture import Architecture, is_redundant
from torchtitan_rl_ft.models.families import as_stored_in, read_architecture
from torchtitan_rl_ft.models.families.wrapped import WRAPPED
from torchtitan_rl_ft.models.headers import INDEX_FILE, read_header, weight_map
from torchtitan_rl_ft.models.hf_config import (
    ModelConfigError,
    optional_json,
    read_hf_config,
    refuse_lfs_pointer,
)
from torchtitan_rl_ft.models.served_model import text_config

WEIGHTS_FILE = "model.safetensors"
TOKENIZER_PATTERNS = (
    "generation_config.json",
    "tokenizer.json",
    "tokenizer.model",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    "chat_template.jinja",
    "chat_template.json",
    "additional_chat_templates/*.jinja",
)
"""The files that decide the tokens of a prompt, and where a response ends."""

METADATA_PATTERNS = (
    "config.json",
    *TOKENIZER_PATTERNS,
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
    "LICENSE",
    "LICENSE.txt",
    "NOTICE",
)
"""Everything that belongs to a model except its weights."""

Renamed = dict[str, dict[str, list[int]]]
"""A stored name -> its `Architecture.released_parts`, for the tensors that those change."""

CONVERT_HINT = (
    "only safetensors are read; to convert .bin weights, load the model with transformers and "
    "call save_pretrained"
)
ADAPTER_FILE = "adapter_config.json"
MERGE_HINT = "name that in lora.adapter_path, or merge that into its base model first"


def read_metadata(folder: Path, patterns: Sequence[str] = METADATA_PATTERNS) -> dict[str, bytes]:
    """The files that exist, by their names in `folder`. Raises ModelConfigError."""
    found = (file for pattern in patterns for file in glob(folder, pattern))
    try:
        return {str(file.relative_to(folder)): file.read_bytes() for file in found}
    except OSError as e:
        raise ModelConfigError(f"{e.filename} cannot be read: {e.strerror}") from None


def is_metadata(name: str) -> bool:
    """Whether `read_metadata` can return a file of this name."""
    return any(Path(f"/model/{name}").match(f"/model/{each}") for each in METADATA_PATTERNS)


def write_metadata(metadata: Mapping[str, bytes], target: Path) -> None:
    """Raises OSError."""
    for name, data in metadata.items():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (target / name).write_bytes(data)


def copy_metadata(source: Path, target: Path, patterns: Sequence[str] = METADATA_PATTERNS) -> None:
    """Copy config, tokenizer, chat templates and license. Raises ModelConfigError, OSError."""
    write_metadata(read_metadata(source, patterns), target)


def weight_files(folder: Path) -> list[str]:
    """Names of the files that should hold the weights. Raises ModelConfigError."""
    files = weight_map(folder)
    return sorted(set(files.values())) if files else [WEIGHTS_FILE]


def has_weights(folder: Path) -> bool:
    return all((folder / name).exists() for name in weight_files(folder))


def renamed_tensors(folder: Path) -> Renamed:
    """Empty for a folder that `check_weights` cannot read. Raises OSError."""
    try:
        return _renamed(read_architecture(folder), _stored_tensors(folder))
    except ModelConfigError:
        return {}


def _renamed(architecture: Architecture, stored: Mapping[str, tuple[str, list[int]]]) -> Renamed:
    """A second tensor of one released name keeps its own, so that `check_weights` reports it."""
    parts = {name: architecture.released_parts(name, stored[name][1]) for name in sorted(stored)}
    sources = {next(iter(each)): name for name, each in parts.items()}
    return {name: parts[name] for name in sources.values() if stored.keys().isdisjoint(parts[name])}


def _released_tensors(folder: Path, architecture: Architecture) -> dict[str, tuple[str, list[int]]]:
    renamed = _renamed(architecture, stored := _stored_tensors(folder))
    return {
        part: (dtype, part_shape)
        for name, (dtype, shape) in stored.items()
        for part, part_shape in renamed.get(name, {name: shape}).items()
    }


def part_ranges(name: str, size: int, renamed: Renamed) -> dict[str, tuple[int, int]]:
    """Where each released tensor starts and ends in the `size` bytes of the stored one."""
    parts = renamed.get(name, [name])
    each = size // len(parts)
    return {part: (i * each, (i + 1) * each) for i, part in enumerate(parts)}


def accompanying_adapters(folder: Path) -> list[Path]:
    """The adapters in a model's subfolders. verl's merger stores one there with the unchanged base,
    and its checkpoints have one beside the folder `huggingface`."""
    found = glob(folder, f"*/{ADAPTER_FILE}")
    if folder.name == "huggingface":
        found += glob(folder.parent, f"lora_adapter/{ADAPTER_FILE}")
    return [file.parent for file in found]


def check_no_adapter(folder: Path) -> None:
    """transformers would apply an adapter; trainers and engines do not. Raises ModelConfigError."""
    found = [*glob(folder, ADAPTER_FILE), *glob(folder, "adapter_model.*")]
    if found:
        raise ModelConfigError(
            f"the model holds a LoRA adapter ({found[0].name}); {MERGE_HINT} (PEFT's "
            "merge_and_unload), or remove the adapter's files to train the base model"
        )


def check_tokenizer(folder: Path) -> None:
    """Raises ModelConfigError, OSError."""
    if not (folder / "tokenizer.json").exists():
        settings = optional_json(folder / "tokenizer_config.json")
        if settings.get("tokenizer_class") == "TikTokenTokenizer":
            raise ModelConfigError(
                f"{folder} has no tokenizer.json, and its tokenizer needs the model's own code, "
                "which is not run: download the whole model to a folder, and run the project's "
                "examples/convert_tiktoken.py on that folder (docs/reference/models.md)"
            )
        raise ModelConfigError(
            f"{folder} has no tokenizer.json: load the tokenizer with transformers and call "
            "save_pretrained"
        )
    refuse_lfs_pointer(folder / "tokenizer.json")


def check_weights(folder: Path) -> None:
    """Compare the file headers with config.json. Raises ModelConfigError, OSError."""
    architecture = read_architecture(folder)
    expected, stored = architecture.tensor_shapes(), _released_tensors(folder, architecture)
    _check_decoder(architecture, stored, "config.json")
    carried = [name for name in stored if name.startswith(architecture.carried)]
    _check_unquantized(stored, (*expected, *carried))
    _check_vision_tower(folder, carried)
    for name in sorted(stored.keys() - {*expected, *carried}):
        if not is_redundant(name, architecture.tied_embeddings):
            raise ModelConfigError(f"the weights hold {name}, which config.json does not imply")


def check_reference(folder: Path, policy: Architecture) -> dict[str, str]:
    """Check that a KL reference has all of the policy's tensors, and no others in its layers.

    Returns:
        The name of each tensor in `folder`, by its released name. They can differ, as in a
        merged fine-tune.

    Raises:
        ModelConfigError: A tensor is missing, quantized, of another shape, or left over.
        OSError: A file cannot be read.
    """
    # Trainers read all safetensors files of the folder, not only those of its index.
    headers = {file.name: read_header(file) for file in glob(folder, "*.safetensors")}
    if not headers:
        raise ModelConfigError("it holds no safetensors files")
    policy = as_stored_in(folder, policy)
    released = {
        file: {
            part: (dtype, part_shape)
            for name, (dtype, shape) in header.items()
            for part, part_shape in policy.released_parts(name, shape).items()
        }
        for file, header in headers.items()
    }
    stored = {name: info for tensors in released.values() for name, info in tensors.items()}
    expected = policy.tensor_shapes()
    _check_decoder(policy, stored, "the trained model")
    _check_unquantized(stored, expected)
    layers = text_config(optional_json(folder / "config.json")).get("num_hidden_layers")
    if layers not in (None, policy.layers):
        raise ModelConfigError(f"it has {layers} layers, but the trained model has {policy.layers}")
    # Files outside the index may hold another copy, and layers beyond the config's are for MTP.
    own = weight_files(folder) if (folder / INDEX_FILE).exists() else headers
    names = {name for file in own for name in released.get(file, ())}
    each_layer = (f"{policy.decoder}layers.{i}." for i in range(policy.layers))
    decoder = tuple(each_layer) if layers else f"{policy.decoder}layers."
    for name in sorted(names - expected.keys()):
        unused = name.startswith(policy.carried) or is_redundant(name, policy.tied_embeddings)
        if name.startswith(decoder) and not unused:
            raise ModelConfigError(f"the weights hold {name}, which the trained model lacks")
    return {policy.released_name(name): name for header in headers.values() for name in header}


def _check_unquantized(stored: Mapping[str, tuple[str, list[int]]], names: Iterable[str]) -> None:
    for name in names:
        dtype = stored[name][0]
        if dtype not in ("F64", "F32", "BF16", "F16"):
            raise ModelConfigError(f"{name} is stored as {dtype}: use unquantized weights")


def _check_decoder(
    architecture: Architecture, stored: Mapping[str, tuple[str, list[int]]], source: str
) -> None:
    """`source` is what errors call the origin of `architecture`."""
    _check_expert_layout(architecture, stored)
    for name, shape in architecture.tensor_shapes().items():
        if name not in stored:
            raise ModelConfigError(f"the weights lack {name}, which {source} implies")
        found = stored[name][1]
        if found != shape:
            raise ModelConfigError(f"{name} has shape {found}, but {source} implies {shape}")


def _check_expert_layout(architecture: Architecture, stored: Collection[str]) -> None:
    """transformers can fuse a layer's experts in any family, but SGLang loads that only in some."""
    if architecture.experts and architecture.experts.fused:
        return
    trained = sorted(name for name in stored if not name.startswith(architecture.carried))
    fused = [name for name in trained if ".experts.gate_up_proj" in name]
    if fused:
        raise ModelConfigError(
            f"the experts are stored fused ({fused[0]}), but each expert needs its own tensors: "
            "load the weights into a model from transformers' from_config, and call "
            "save_pretrained without save_original_format=False"
        )


def _check_vision_tower(folder: Path, carried: list[str]) -> None:
    """SGLang builds the tower of a multimodal model even if no request has an image."""
    family = WRAPPED.get(read_hf_config(folder)["model_type"])
    if family is None or not family.text_type:
        return
    missing = [pattern for pattern in family.needs if not any(glob(folder, pattern))]
    if not any(name.startswith(family.carried[0]) for name in carried):
        missing.append(f"tensors named {family.carried[0]}*")
    if missing:
        raise ModelConfigError(
            f"the model is multimodal, and SGLang needs its {' and '.join(missing)}: take them "
            "from the released model"
        )


def carried_parameters(folder: Path) -> int:
    """How many parameters are published but not trained. Before a download, this is an estimate
    from the index, at 16 bits each. Raises ModelConfigError, OSError."""
    architecture = read_architecture(folder)
    if not architecture.carried:
        return 0
    if has_weights(folder):
        stored = _released_tensors(folder, architecture)
        return sum(math.prod(stored[n][1]) for n in stored if n.startswith(architecture.carried))
    match optional_json(folder / INDEX_FILE):
        case {"metadata": {"total_size": int(size) | float(size)}}:
            return max(
                0, int(size) // 2 - sum(map(math.prod, architecture.tensor_shapes().values()))
            )
    return 0


def _stored_tensors(folder: Path) -> dict[str, tuple[str, list[int]]]:
    names = weight_files(folder)
    stored = {tensor: info for name in names for tensor, info in read_header(folder / name).items()}
    # The trainer reads every safetensors file of a folder. So does SGLang if there is no index.
    for other in glob(folder, "*.safetensors"):
        if other.name in names:
            continue
        if not (folder / INDEX_FILE).exists() or read_header(other).keys() & stored.keys():
            raise ModelConfigError(
                f"{other} would be loaded together with {names[0]}: move it out of the folder"
            )
    return stored
