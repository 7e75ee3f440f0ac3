"""Turns a Hugging Face directory into a policy folder, without torch."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from xxhash import xxh3_128_digest

from torchtitan_rl_ft.base.files import link_or_copy, replacing_folder
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.models import files
from torchtitan_rl_ft.models.architecture import EMBEDDING, HEAD, Architecture
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config
from torchtitan_rl_ft.models.served_model import text_config
from torchtitan_rl_ft.weights.manifest import (
    Manifest,
    WeightsInvalid,
    hash_files,
    read_manifest,
    write_manifest,
)
from torchtitan_rl_ft.weights.tensor_files import TensorFile


def policy_directory(source: Path, target: Path, *, step: int, token: str) -> str:
    """Make `target` a policy folder with the unchanged weights of `source`.

    Files are hard links where the file system allows it. A complete `target` of the same version
    is left alone. Returns the manifest's digest. Raises WeightsInvalid, OSError.
    """
    version = Version(step, token)
    with suppress(WeightsInvalid):
        manifest = read_manifest(target)
        if manifest.version == version:
            return manifest.digest
    try:
        weights = files.weight_files(source)
    except ModelConfigError as e:
        raise WeightsInvalid(str(e)) from e
    with replacing_folder(target) as temp:
        others = [f.name for f in source.iterdir() if f.is_file() and f.suffix != ".safetensors"]
        for name in [*weights, *others]:
            link_or_copy(source / name, temp / name)
        return write_manifest(temp, Manifest(version, hash_files(temp / name for name in weights)))


def check_tied_head(folder: Path) -> None:
    """A tied head is ignored even if the checkpoint stores it, so it must equal the embedding.

    Raises ModelConfigError, OSError.
    """
    tied = text_config(read_hf_config(folder)).get("tie_word_embeddings")
    if tied and has_own_head(folder / name for name in files.weight_files(folder)):
        raise ModelConfigError(
            f"config.json sets tie_word_embeddings, but the stored {HEAD} differs from "
            f"{EMBEDDING}: set it to false"
        )


def reference_names(folder: Path, policy: Architecture) -> dict[str, str]:
    """Check a KL reference and name its tensors, like `files.check_reference`.

    This also reads the head of a tied model, which must equal its embedding.
    """
    names = files.check_reference(folder, policy)
    if policy.tied_embeddings and has_own_head(folder.glob("*.safetensors")):
        raise ModelConfigError("it has its own lm_head, but the trained model's is tied")
    return names


def has_own_head(paths: Iterable[Path]) -> bool:
    """Whether these weight files hold a head that differs from their embedding. Raises OSError."""
    with ExitStack() as stack:
        opened = [stack.enter_context(closing(TensorFile(path))) for path in paths]
        both = [
            file.raw(n)
            for file in opened
            for n in file.tensors
            if n.endswith(("embed_tokens.weight", HEAD)) and not n.startswith("mtp.")
        ]
        return len(both) == 2 and xxh3_128_digest(both[0]) != xxh3_128_digest(both[1])
