"""The checksums that SGLang 0.5.23 gives to its parameters, computed from raw bytes.

The function depends on the engine's device (sglang/srt/managers/mm_utils.py: tensor_hash). On a
CPU it is the first 8 bytes of sha256. On a GPU it is a hash of 32-bit words
(sglang/kernels/ops/memory/gpu_tensor_hash.py), reimplemented here in numpy.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

EngineHash = Callable[[Iterable[Any]], str]
"""Chunks of raw bytes, in order -> 16 hexadecimal digits."""

_U32 = np.uint32
_MASK_32, _MASK_64 = (1 << 32) - 1, (1 << 64) - 1
_SEED = 0x243F6A88
_TILE_WORDS = 8192

_BLOCK_WORDS = 32 * _TILE_WORDS
"""A power of two. Each numpy call takes so many words, which stay in the cache, and releases the
GIL for long enough that threads can hash several parameters at once."""


class _Half(NamedTuple):
    """The constants of one of a tile's two sums."""

    factor: int
    seed: int
    turn: int


_HALVES = (
    _Half(0x27D4EB2D, _SEED, 15),
    _Half(0x165667B1, ((_SEED * 0x9E3779B1) ^ 0xDEADBEEF) & _MASK_32, 13),
)


def cpu_hash(chunks: Iterable[Any]) -> str:
    digest = hashlib.sha256()
    for chunk in chunks:
        digest.update(chunk)
    return digest.hexdigest()[:16]


def gpu_hash(chunks: Iterable[Any]) -> str:
    """Per tile of 8192 words: two sums of mixed words; the tiles' 64-bit values are added."""
    sums, n_words = [], 0
    scratch = np.empty((2, _BLOCK_WORDS), _U32)
    for words in _blocks(chunks):
        sums.append([_tile_sums(words, n_words, half, scratch) for half in _HALVES])
        n_words += len(words)
    if not n_words:
        return f"{0:016x}"
    tiles = np.concatenate(sums, axis=1) ^ _U32(n_words * 4 & _MASK_32)
    _mix(tiles, np.empty_like(tiles))
    high, low = (int(total) for total in tiles.sum(axis=1, dtype=np.uint64))
    return f"{_splitmix64(((high << 32) + low) & _MASK_64):016x}"


ENGINE_HASHES: dict[str, EngineHash] = {f.__name__: f for f in (cpu_hash, gpu_hash)}


def _blocks(chunks: Iterable[Any]) -> Iterator[np.ndarray]:
    """The bytes as blocks of 32-bit words, the last word filled with zeros. A block is valid until
    the next one."""
    block, filled = np.empty(_BLOCK_WORDS * 4, np.uint8), 0
    for chunk in chunks:
        rest = np.frombuffer(chunk, np.uint8)
        while n := min(len(rest), len(block) - filled):
            block[filled : filled + n] = rest[:n]
            rest, filled = rest[n:], filled + n
            if filled == len(block):
                yield block.view(_U32)
                filled = 0
    if filled:
        end = filled + -filled % 4
        block[filled:end] = 0
        yield block[:end].view(_U32)


def _tile_sums(words: np.ndarray, start: int, half: _Half, scratch: np.ndarray) -> np.ndarray:
    """Word i is mixed with (i * factor + seed) ^ rotated(i). A block starts at a multiple of its
    size, so both terms split into one for the start and one for the offset in the block."""
    n, start = len(words), start & _MASK_32
    x, spare = scratch[:, :n]
    scaled, rotated = _offset_terms(half)
    np.add(scaled[:n], _U32((start * half.factor + half.seed) & _MASK_32), out=x)
    x ^= rotated[:n]
    x ^= _rotated(_U32(start), half.turn)
    x ^= words
    _mix(x, spare)
    return np.add.reduceat(x, np.arange(0, n, _TILE_WORDS), dtype=_U32)


@functools.cache
def _offset_terms(half: _Half) -> tuple[np.ndarray, np.ndarray]:
    offsets = np.arange(_BLOCK_WORDS, dtype=_U32)
    return offsets * _U32(half.factor), _rotated(offsets, half.turn)


def _rotated(x: Any, by: int) -> Any:
    return (x << _U32(by)) | (x >> _U32(32 - by))


def _mix(x: np.ndarray, spare: np.ndarray) -> None:
    """MurmurHash3's 32-bit finaliser, in place."""
    x ^= np.right_shift(x, _U32(16), out=spare)
    x *= _U32(0x85EBCA6B)
    x ^= np.right_shift(x, _U32(13), out=spare)
    x *= _U32(0xC2B2AE35)
    x ^= np.right_shift(x, _U32(16), out=spare)


def _splitmix64(x: int) -> int:
    x ^= x >> 30
    x = (x * 0xBF58476D1CE4E5B9) & _MASK_64
    x ^= x >> 27
    x = (x * 0x94D049BB133111EB) & _MASK_64
    return x ^ (x >> 31)
