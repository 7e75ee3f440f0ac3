"""The checksums that engines give to their parameters, computed from raw bytes.

SGLang chooses the function by the device (sglang/srt/managers/mm_utils.py: tensor_hash). Serving
sends its name to the weight servers, which may be of a later release.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from typing import Any

from torchtitan_rl_ft.platform.gpu_hash import gpu_hash

EngineHash = Callable[[Iterable[Any]], str]
"""Chunks of raw bytes, in order -> 16 hexadecimal digits."""


def cpu_hash(chunks: Iterable[Any]) -> str:
    digest = hashlib.sha256()
    for chunk in chunks:
        digest.update(chunk)
    return digest.hexdigest()[:16]


def gpu_hash_on_cpu(chunks: Iterable[Any]) -> str:
    """For the job's own CPU engines. Its name also says that parameters have a CPU's padding."""
    return gpu_hash(chunks)


ENGINE_HASHES: dict[str, EngineHash] = {
    f.__name__: f for f in (cpu_hash, gpu_hash, gpu_hash_on_cpu)
}
