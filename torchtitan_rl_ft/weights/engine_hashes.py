"""The checksum that SGLang gives to a parameter, computed from raw bytes.

It is the same on every device: BLAKE3 of the bytes, hashed again with the dtype and the shape. See
`structured_digest` in sglang/srt/multimodal/cache/digest.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from blake3 import blake3

_TORCH_DTYPES = {"F32": "torch.float32", "F16": "torch.float16", "BF16": "torch.bfloat16"}

THREAD_BYTES, MAX_THREADS = 32 << 20, 8
"""A large parameter gets several threads, because an embedding can be a quarter of the model."""


def predict_checksum(chunks: Iterable[Any], dtype: str, shape: Sequence[int]) -> str:
    """Return the 16 hexadecimal digits that an engine reports for a parameter.

    Args:
        chunks: The parameter's bytes, in order.
        dtype: The parameter's dtype, by its name in safetensors.
    """
    views = [memoryview(chunk).cast("B") for chunk in chunks]
    content = blake3(max_threads=min(MAX_THREADS, 1 + sum(map(len, views)) // THREAD_BYTES))
    for view in views:
        content.update(view)
    sizes = _frame(b"tuple", *(_frame(b"int", b"%d" % size) for size in shape))
    tensor = _frame(b"tensor", _TORCH_DTYPES[dtype].encode(), sizes, content.digest())
    return blake3(b"sglang-mm-structured-identity-v1" + tensor).hexdigest(8)


def _frame(tag: bytes, *fields: bytes) -> bytes:
    """Return `tag`, followed by each field with its length in front."""
    return tag + b"".join(len(field).to_bytes(8, "big") + field for field in fields)
