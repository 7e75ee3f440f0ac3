"""A lossless patch, which turns one chunk of the weights into the same bytes of another version.

A training step changes about one bfloat16 weight in a hundred, mostly to a neighbouring value. A
patch stores the gaps between the changed 16-bit words and the differences of their bits, as five
planes of bytes in one zstd frame. On trained weights that has half the size of an XOR under zstd.
The bytes are never read as numbers, so any dtype is reproduced exactly.
"""

from __future__ import annotations

import numpy as np
import zstandard

GAP_PLANES, PLANES = 3, 5

MAX_BYTES = 2 << 8 * GAP_PLANES
"""The gaps in a larger chunk may not fit into their planes."""


class PatchInvalid(Exception):
    """The bytes are no patch for a chunk of this size."""


def encode(old: memoryview, new: memoryview) -> bytes | None:
    """The patch from `old` to `new`, which is empty if they are equal. None unless it is smaller
    than `new`, both before and after compression."""
    if len(new) % 2 or len(new) > MAX_BYTES:
        return None
    before, after = np.frombuffer(old, "<u2"), np.frombuffer(new, "<u2")
    changed = before != after
    if PLANES * np.count_nonzero(changed) >= len(new):
        return None
    at = np.flatnonzero(changed)
    if not len(at):
        return b""
    gaps = np.diff(at, prepend=0).astype("<u4")
    steps = (after.take(at) - before.take(at)).view("<i2")
    steps = (steps << 1) ^ (steps >> 15)  # a small step of either sign becomes a small number
    *planes, last = *_planes(gaps)[:GAP_PLANES], *_planes(steps)
    out = zstandard.ZstdCompressor(level=1).compressobj(PLANES * len(at))
    parts = []
    for plane in planes:  # each in its own block, with its own table of frequencies
        parts += out.compress(plane.tobytes()), out.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK)
    patch = b"".join([*parts, out.compress(last.tobytes()), out.flush()])
    return patch if len(patch) < len(new) else None


def _planes(numbers: np.ndarray) -> np.ndarray:
    return numbers.view(np.uint8).reshape(len(numbers), -1).T


def apply(patch: bytes, chunk: memoryview) -> None:
    """Turn the old bytes in `chunk` into the new ones. Only a checksum shows whether they were the
    right old bytes. Raises PatchInvalid, and never decompresses more than the chunk's size."""
    if not patch:
        return
    try:
        if not 0 < zstandard.frame_content_size(patch) < len(chunk):
            raise PatchInvalid("it is not smaller than its chunk")
        planes = np.frombuffer(zstandard.decompress(patch), np.uint8).reshape(PLANES, -1)
        low, middle, high = planes[:GAP_PLANES].astype(np.uint32)
        at = np.cumsum(low | middle << 8 | high << 16, dtype=np.intp)
        steps = planes[3] | planes[4].astype(np.uint16) << 8
        words = np.frombuffer(chunk, "<u2")
        words[at] = words.take(at) + ((steps >> 1) ^ -(steps & 1))
    except (zstandard.ZstdError, ValueError, IndexError) as e:
        raise PatchInvalid(str(e)) from e
