"""Adds a LoRA adapter to the weights of its base, for publishing and for exports."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import safe_open
from torch.distributed.tensor import DTensor, distribute_tensor

from torchtitan_rl_ft.models.architecture import is_redundant
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.files import weight_files
from torchtitan_rl_ft.models.lora import Lora
from torchtitan_rl_ft.models.peft import peft_key
from torchtitan_rl_ft.models.platform.copies import on_host
from torchtitan_rl_ft.weights import dither
from torchtitan_rl_ft.weights.export.writer import Weights
from torchtitan_rl_ft.weights.shards import dtype_of, local_tensor

PREFIX = "lora."
"""Of the adapter's parameters, in the model and in checkpoints."""

ADAPTER_BATCH_BYTES = 32 << 20


@dataclass(frozen=True)
class Factors:
    """An adapter's whole tensors, by the names of `Lora.factor_shapes`."""

    lora: Lora
    tensors: dict[str, torch.Tensor]

    def merge(
        self, weights: Mapping[str, torch.Tensor], served: torch.dtype | None = None
    ) -> dict[str, torch.Tensor]:
        """Some of the base's tensors, by Hugging Face name, with the adapter added in float32.
        They keep their sharding. Needs no communication.

        `served` is the dtype of the engines. The sums are dithered to it, so that a cast to that
        dtype keeps the whole update on average, however small it is.
        """
        merged = dict(weights)
        for name, weight in weights.items():
            module = name.removesuffix(".weight")
            if module in self.lora.modules:
                a, b = (self.tensors[f"{module}.lora_{x}"] for x in "AB")
                # Each rank computes the whole product, so that all layouts give the same bits.
                update = (b * self.lora.scale) @ a
                merged[name] = total = sharded_like(weight, update)
                if served is None or served == torch.float32:
                    total.add_(weight)
                else:
                    total.add_(weight.to(served))  # a zero adapter gives what an engine would load
                    thresholds = sharded_like(weight, dither.thresholds(name, update))
                    dither.round_in_place(local_tensor(total), local_tensor(thresholds), served)
        return merged

    def merge_folder(self, base: Path, trained: str) -> Weights:
        """The merged model in float32, read a tensor at a time. `trained` is the dtype in which
        the trainer held the base. Raises ModelConfigError, OSError."""
        model = MergedModel(self, base, trained)
        specs = {name: ("F32", shape) for name, shape in model.shapes.items()}
        return Weights(specs, (raw_bytes(model.tensor(name)) for name in sorted(specs)))

    def in_peft_format(self) -> Weights:
        named = {peft_key(name): tensor for name, tensor in self.tensors.items()}
        batches = on_host(sorted(named.items()), ADAPTER_BATCH_BYTES)
        data = (raw_bytes(tensor) for batch in batches for _, tensor in batch)
        return Weights({key: ("F32", list(t.shape)) for key, t in named.items()}, data)


class MergedModel:
    """The files of a base, with an adapter on the host added to each tensor as it is read."""

    def __init__(self, factors: Factors, base: Path, trained: str) -> None:
        """The base is first rounded to the dtype `trained`. Raises ModelConfigError, OSError."""
        model = read_architecture(base)
        files = [safe_open(base / name, framework="pt") for name in weight_files(base)]
        self._factors, self._trained = factors, getattr(torch, trained)
        self._sources: dict[str, tuple[Any, Any]] = {}
        """A stored tensor, and the index of the part that has this name."""
        self.shapes: dict[str, list[int]] = {}
        for file in files:
            for name in file.offset_keys():
                if is_redundant(name, model.tied_embeddings):
                    continue
                stored = file.get_slice(name)
                shape = stored.get_shape()
                for i, (part, part_shape) in enumerate(model.released_parts(name, shape).items()):
                    self._sources[part] = stored, ... if part_shape == shape else i
                    self.shapes[part] = part_shape

    def tensor(self, name: str) -> torch.Tensor:
        """In float32."""
        stored, index = self._sources[name]
        weight = stored[index].to(dtype_of(name, self._trained)).float()
        return self._factors.merge({name: weight})[name]


def unstack(lora: Lora, stacks: Mapping[str, torch.Tensor]) -> Factors:
    """Views of the whole parameters that `Lora.stacks` names."""
    shapes, tensors = lora.factor_shapes(), {}
    for name, factors in lora.stacks().items():
        parts = stacks[name].split([shapes[factor][0] for factor in factors])
        tensors.update(zip(factors, parts, strict=True))
    return Factors(lora, tensors)


def sharded_like(like: torch.Tensor, whole: torch.Tensor) -> torch.Tensor:
    """This rank's part of a tensor that all ranks have."""
    if isinstance(like, DTensor):
        whole = distribute_tensor(whole, like.device_mesh, like.placements, src_data_rank=None)
    return whole.to(like.device)


def raw_bytes(tensor: torch.Tensor) -> np.ndarray:
    return tensor.cpu().reshape(-1).view(torch.uint8).numpy()
