"""A Hugging Face directory as a policy folder, without torch: its files and a manifest."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from xxhash import xxh3_128_digest

from torchtitan_rl_ft.host.atomic_folder import link_or_copy
from torchtitan_rl_ft.models import files
from torchtitan_rl_ft.models.architecture import EMBEDDING, HEAD
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config
from torchtitan_rl_ft.run_folder import fsync_dir
from torchtitan_rl_ft.weights.manifest import (
    Manifest,
    TensorEntry,
    WeightsInvalid,
    read_manifest,
    tensor_entry,
    write_manifest,
)
from torchtitan_rl_ft.weights.tensor_files import TensorFile, TensorFileError

INDEX_FILE = files.INDEX_FILE


def release_directory(source: Path, target: Path, *, step: int, token: str) -> str:
    """Make `target` the policy (step, token) with the weights of `source`, as they are there.

    Files are hard links where the file system allows it. A complete `target` of this step and
    token is left alone. Returns the manifest's digest. Raises WeightsInvalid, OSError.
    """
    if (known := _known(target, step, token)) is not None:
        return known
    target.parent.mkdir(parents=True, exist_ok=True)
    temp = Path(tempfile.mkdtemp(dir=target.parent, prefix=f".{target.name}."))
    try:
        weights = _weight_files(source)
        others = [f.name for f in source.iterdir() if f.is_file() and f.suffix != ".safetensors"]
        for name in [*weights, *others]:
            link_or_copy(source / name, temp / name)
        tensors: dict[str, TensorEntry] = {}
        for name in weights:
            tensors |= _entries(temp, name)
        digest = write_manifest(temp, Manifest.build(step=step, token=token, tensors=tensors))
        temp.chmod(0o755)
        if target.exists():
            shutil.rmtree(target)
        os.rename(temp, target)
        fsync_dir(target.parent)
    finally:
        shutil.rmtree(temp, ignore_errors=True)
    return digest


def _known(target: Path, step: int, token: str) -> str | None:
    """The digest of a complete `target`."""
    try:
        manifest = read_manifest(target)
    except WeightsInvalid:
        return None
    return manifest.digest if (manifest.step, manifest.token) == (step, token) else None


def _weight_files(source: Path) -> Sequence[str]:
    """Raises WeightsInvalid."""
    try:
        return files.weight_files(source)
    except ModelConfigError as e:
        raise WeightsInvalid(str(e)) from e


def check_tied_head(folder: Path) -> None:
    """A head that is stored although it is tied is ignored, so it must equal the embedding.

    Raises ModelConfigError, OSError.
    """
    if not read_hf_config(folder).get("tie_word_embeddings"):
        return
    with ExitStack() as stack:
        names = files.weight_files(folder)
        opened = [stack.enter_context(closing(TensorFile(folder / name))) for name in names]
        both = [file.raw(n) for file in opened for n in (EMBEDDING, HEAD) if n in file.tensors]
        if len(both) == 2 and xxh3_128_digest(both[0]) != xxh3_128_digest(both[1]):
            raise ModelConfigError(
                f"config.json sets tie_word_embeddings, but the stored {HEAD} differs from "
                f"{EMBEDDING}: set it to false"
            )


def _entries(folder: Path, name: str) -> dict[str, TensorEntry]:
    """Raises WeightsInvalid."""
    try:
        file = TensorFile(folder / name)
    except TensorFileError as e:
        raise WeightsInvalid(f"{folder / name}: {e}") from e
    try:
        return {
            tensor: tensor_entry(span.dtype, span.shape, file.raw(tensor), name)
            for tensor, span in file.tensors.items()
        }
    finally:
        file.close()
