"""Reads a DCP checkpoint as data only. DCP's own reader runs any code that its pickles name, and a
checkpoint may come from a mirror."""

from __future__ import annotations

import io
import pickle
from pathlib import Path
from typing import Any, override

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.stateful import Stateful

from torchtitan_rl_ft.models.platform.data_only import as_data, is_data

_INDEX_NAMES = {
    "pathlib": ("PosixPath",),
    "pathlib._local": ("PosixPath",),
    "torch": ("Size", *(name for name, v in vars(torch).items() if type(v) is torch.dtype)),
    "torch.serialization": ("_get_layout",),
    "torch.distributed.checkpoint.filesystem": ("_StorageInfo",),
    "torch.distributed.checkpoint.metadata": (
        *("Metadata", "MetadataIndex", "StorageMeta", "TensorProperties", "_MEM_FORMAT_ENCODING"),
        *("BytesStorageMetadata", "ChunkStorageMetadata", "TensorStorageMetadata"),
    ),
}


class _Index(pickle.Unpickler):
    @override
    def find_class(self, module: str, name: str, /) -> Any:
        if name not in _INDEX_NAMES.get(module, ()):
            raise pickle.UnpicklingError(f"{module}.{name} is not part of a checkpoint's index")
        return super().find_class(module, name)


class Reader(dcp.FileSystemReader):
    @override
    def read_metadata(self, *args: Any, **kwargs: Any) -> dcp.Metadata:
        """Raises OSError, UnpicklingError."""
        with Path(self.path, ".metadata").open("rb") as file:
            return _Index(file).load()


class Planner(dcp.DefaultLoadPlanner):
    @override
    def load_bytes(self, read_item: dcp.ReadItem, value: io.BytesIO) -> None:
        super().load_bytes(read_item, as_data(value))


def refused_entries(state: dict[str, Any]) -> list[str]:
    """The entries that `Planner` would not load from a checkpoint of `state`."""
    parts = {k: v.state_dict() if isinstance(v, Stateful) else v for k, v in state.items()}
    planner = dcp.DefaultSavePlanner()
    planner.set_up_planner(parts)  # it flattens them as a save does
    return [
        f"{name} ({type(value).__name__})"
        for name, value in planner.state_dict.items()
        if not (isinstance(value, torch.Tensor) or is_data(value))
    ]
