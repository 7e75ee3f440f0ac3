"""Reads a DCP checkpoint as data only. DCP's own reader runs any code that its pickles name, and a
checkpoint may come from a mirror."""

from __future__ import annotations

import io
import pickle
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from typing_extensions import override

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
        plain = io.BytesIO()
        torch.save(torch.load(value, weights_only=True), plain)
        super().load_bytes(read_item, io.BytesIO(plain.getvalue()))
