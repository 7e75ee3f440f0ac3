"""Read the model out of a distributed checkpoint in one process, whatever layout saved it."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import TensorStorageMetadata

from torchtitan_rl_ft.export.merging import PREFIX, Factors, unstack
from torchtitan_rl_ft.export.writer import ExportError, Weights
from torchtitan_rl_ft.models.architecture import Architecture
from torchtitan_rl_ft.models.lora import Lora
from torchtitan_rl_ft.models.titan import titan_names
from torchtitan_rl_ft.weights.publisher import chunks
from torchtitan_rl_ft.weights.shards import DTYPES

BUFFER_BYTES = 256 * 2**20


def checkpoint_weights(path: Path, architecture: Architecture) -> Weights:
    """Tensors are loaded a buffer at a time, as they are consumed. Raises ExportError, OSError."""
    stored = dcp.FileSystemReader(path).read_metadata().state_dict_metadata
    keys, tensors = titan_names(architecture), {}
    for name, shape in architecture.tensor_shapes().items():
        found = stored.get(keys[name])
        if not isinstance(found, TensorStorageMetadata) or list(found.size) != shape:
            raise ExportError(f"checkpoint {path} has no {name} of shape {shape}")
        tensors[name] = torch.empty(shape, dtype=found.properties.dtype, device="meta")
    specs = {name: (DTYPES[t.dtype], list(t.shape)) for name, t in tensors.items()}
    return Weights(specs, _load(path, tensors, keys))


def checkpoint_adapter(path: Path, lora: Lora) -> Factors:
    """Raises ExportError, OSError."""
    stacks = {name: torch.empty(shape) for name, shape in lora.stack_shapes().items()}
    _read(path, {PREFIX + name: stack for name, stack in stacks.items()})
    return unstack(lora, stacks)


def _load(
    path: Path, tensors: Mapping[str, torch.Tensor], keys: Mapping[str, str]
) -> Iterator[np.ndarray]:
    for names in chunks(tensors, BUFFER_BYTES):
        state = {keys[name]: torch.empty_like(tensors[name], device="cpu") for name in names}
        _read(path, state)
        for name in names:
            yield state.pop(keys[name]).reshape(-1).view(torch.uint8).numpy()


def _read(path: Path, state: dict[str, torch.Tensor]) -> None:
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "torch.distributed is disabled")
            dcp.load(state, storage_reader=dcp.FileSystemReader(path), no_dist=True)
    except dcp.CheckpointException as e:
        cause, _ = next(iter(e.failures.values()))
        raise ExportError(f"checkpoint {path} cannot be read: {cause}") from e
