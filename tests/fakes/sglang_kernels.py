"""SGLang's own Triton kernels, run on the CPU by Triton's interpreter.

Reads {"tensors": {name: bytes as hex}, "seeds": [..], "positions": [..], "columns": n} from
stdin; prints {"tensors": {name: hash}, "words": [[..]]}.
"""

from __future__ import annotations

import importlib.util
import json
import os
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

os.environ["TRITON_INTERPRET"] = "1"

import torch
import triton


def kernel_module(path: str):
    """One file of sglang/kernels/ops: importing the package would import everything."""
    spec = importlib.util.find_spec("sglang")
    assert spec is not None and spec.submodule_search_locations
    root = Path(spec.submodule_search_locations[0])
    file = root / "kernels" / "ops" / path
    found = importlib.util.spec_from_file_location(file.stem, file)
    assert found is not None and found.loader is not None
    module = importlib.util.module_from_spec(found)
    found.loader.exec_module(module)
    return module


def hashed(module, raw: bytes) -> str:
    """`gpu_tensor_blake3` without its demand for CUDA."""
    data = torch.frombuffer(bytearray(raw), dtype=torch.uint8)
    with patch.object(torch.Tensor, "is_cuda", True), patch("torch.cuda.device", nullcontext):
        return module.gpu_tensor_blake3(data).hex()


def seed_words(module, seeds: list[int], positions: list[int], columns: int) -> list[list[int]]:
    """`murmur_hash32`: a 32-bit word for each (row, column)."""
    n, block = len(seeds), 1024
    words = torch.empty((n, columns), dtype=torch.uint32)
    module.murmur_hash32_kernel[(n, triton.cdiv(columns, block))](
        torch.tensor(seeds, dtype=torch.uint64),
        torch.tensor(positions),
        torch.arange(columns),
        words,
        n,
        columns,
        BLOCK_SIZE=block,
    )
    return words.to(torch.int64).tolist()


if __name__ == "__main__":
    asked = json.load(sys.stdin)
    hashing = kernel_module("memory/gpu_tensor_hash_blake3.py")
    seeding = kernel_module("sampling/murmur_hash.py")
    tensors = {n: hashed(hashing, bytes.fromhex(raw)) for n, raw in asked["tensors"].items()}
    words = seed_words(seeding, asked["seeds"], asked["positions"], asked["columns"])
    print(json.dumps({"tensors": tensors, "words": words}))
