"""The manifest of a policy folder: its tensors and their checksums.

A folder is complete once it contains `manifest.json`, which is written last. Each tensor of a
published version is split into chunks with an XXH3-128 checksum, so that every rank can hash its
own shard. A tensor of any other folder has one sha256, which is about 13 times as slow. Checksums
guard against accidents, not against an attacker who has the run's secret.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cached_property, lru_cache
from itertools import chain
from operator import attrgetter
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from xxhash import xxh3_128_hexdigest

from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.weights.chunk_set import ChunkSet
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE, Image, Range
from torchtitan_rl_ft.weights.tensor_files import (
    ITEM_BYTES,
    TensorFile,
    TensorFileError,
    has_non_finite,
)

MANIFEST_FORMAT = 1
MANIFEST_FILE = "manifest.json"

CHUNK_BYTES = 4 << 20
HASH_THREADS = 8


class WeightsInvalid(Exception):
    """A policy folder is incomplete, or does not match its manifest."""


class Chunk(msgspec.Struct, frozen=True, gc=False):
    """The bytes [start, end) of a buffer, which belong to `tensor`, and their checksum. A large
    version has 160,000 chunks, so the garbage collector does not track them."""

    start: int
    end: int
    tensor: str
    checksum: str

    @classmethod
    def of(cls, data: memoryview, start: int, end: int, tensor: str) -> Chunk:
        return cls(start, end, tensor, xxh3_128_hexdigest(data[start:end]))

    @property
    def range(self) -> Range:
        return self.start, self.end

    @property
    def is_xxh3(self) -> bool:
        return len(self.checksum) == 32

    def matches(self, data: memoryview) -> bool:
        """Other threads run while this hashes."""
        raw = data[self.start : self.end]
        if self.is_xxh3:
            return xxh3_128_hexdigest(raw) == self.checksum
        return hashlib.sha256(raw).hexdigest() == self.checksum


class TensorEntry(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """One tensor. `dtype` is safetensors' name ("F32", "BF16", ...) and `file` is relative to the
    folder. Its raw little-endian bytes in row-major order are covered either by `sha256`, or by
    `xxh3`: the size and checksum of each chunk."""

    dtype: str
    shape: list[int]
    sha256: str
    file: str
    xxh3: tuple[tuple[int, str], ...] = ()

    def __post_init__(self) -> None:
        if "/" in self.file or not self.file.endswith(".safetensors"):
            raise ValueError(f"{self.file!r} is not a file of the folder")
        if self.dtype not in ITEM_BYTES:
            raise ValueError(f"unknown dtype {self.dtype!r}")
        if sum([size for size, _ in self.checksums]) != self.nbytes:
            raise ValueError(f"the checksums do not cover the tensor's {self.nbytes} bytes")

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * ITEM_BYTES[self.dtype]

    @property
    def checksums(self) -> tuple[tuple[int, str], ...]:
        """The size and checksum of each chunk. A tensor with a `sha256` is one chunk."""
        return self.xxh3 or (((self.nbytes, self.sha256),) if self.sha256 else ())

    def chunks(self, name: str = "", start: int = 0) -> list[Chunk]:
        """The tensor's chunks in a buffer in which it begins at `start`."""
        chunks = []
        for size, checksum in self.checksums:
            chunks.append(Chunk(start, start + size, name, checksum))
            start += size
        return chunks

    def matches(self, raw: Any) -> bool:
        """Whether `raw`, any buffer of bytes, is this tensor."""
        return all(chunk.matches(memoryview(raw)) for chunk in self.chunks())


def tensor_entry(dtype: str, shape: Iterable[int], raw: Any, file: str) -> TensorEntry:
    """The entry of a tensor on disk whose bytes are `raw`."""
    return TensorEntry(dtype, list(shape), hashlib.sha256(raw).hexdigest(), file)


class _StoredManifest(msgspec.Struct):
    format: int
    step: int
    token: str
    model_digest: str
    tensors: dict[str, TensorEntry]


class Manifest(msgspec.Struct, frozen=True, dict=True):
    """Identifies weights by their history (`version`) and by their content (`model_digest`)."""

    version: Version
    tensors: dict[str, TensorEntry]

    @classmethod
    def of_image(cls, version: Version, image: Image, chunks: Iterable[Chunk]) -> Manifest:
        """Raises ValueError unless `chunks` cover every tensor of `image`."""
        sums: dict[str, list[tuple[int, str]]] = {name: [] for name in image.tensors}
        for chunk in sorted(chunks, key=attrgetter("start")):
            sums[chunk.tensor].append((chunk.end - chunk.start, chunk.checksum))
        tensors = {
            name: TensorEntry(span.dtype, span.shape, "", WEIGHTS_FILE, tuple(sums[name]))
            for name, span in image.tensors.items()
        }
        manifest = cls(version, tensors)
        vars(manifest)["image"] = image  # the value of the cached property
        return manifest

    def prepared(self) -> Manifest:
        """Compute the cached properties that serving reads, and return the manifest. That takes up
        to a second for a large model, so call it in the thread that has parsed the manifest."""
        _ = self.digest, self.offsets, self.image.layout_digest
        return self

    @cached_property
    def model_digest(self) -> str:
        """Independent of the version and of the files that the tensors are in."""
        lines = (
            f"{name}|{t.dtype}|{t.shape}|{''.join([checksum for _, checksum in t.checksums])}"
            for name, t in sorted(self.tensors.items())
        )
        return hashlib.sha256("\n".join(lines).encode()).hexdigest()

    @cached_property
    def digest(self) -> str:
        """The sha256 of `manifest.json`. `/v1/publish` calls it `manifest_digest`."""
        return hashlib.sha256(self.to_bytes()).hexdigest()

    @property
    def nbytes(self) -> int:
        return self.image.nbytes - len(self.image.header)

    @cached_property
    def image(self) -> Image:
        return _image_of(tuple([(name, t.dtype, *t.shape) for name, t in self.tensors.items()]))

    @cached_property
    def chunks(self) -> list[Chunk]:
        """All chunks of `image`, in order. Messages refer to a chunk by its index here."""
        spans = self.image.tensors.items()
        return [c for name, span in spans for c in self.tensors[name].chunks(name, span.start)]

    @cached_property
    def offsets(self) -> np.ndarray:
        """Chunk i is the bytes from `offsets[i]` to `offsets[i + 1]` of `image`."""
        sizes = [size for name in self.image.tensors for size, _ in self.tensors[name].checksums]
        return np.cumsum([len(self.image.header), *sizes])

    @property
    def all_chunks(self) -> ChunkSet:
        return ChunkSet((1 << (len(self.offsets) - 1)) - 1)

    def bytes_in(self, chunks: Iterable[int]) -> int:
        """The total size of the chunks with these indices."""
        edges = self._edges(ChunkSet.of(chunks))
        return int((edges[1::2] - edges[::2]).sum())

    def ranges_of(self, chunks: ChunkSet) -> list[Range]:
        """The bytes of these chunks, with adjacent chunks in one range."""
        edges = self._edges(chunks).tolist()
        return list(zip(edges[::2], edges[1::2], strict=True))

    def chunks_within(self, ranges: Sequence[Range]) -> ChunkSet:
        """The chunks that lie in one of these ranges, which do not overlap."""
        starts, ends = np.array(ranges, np.int64).reshape(-1, 2).T
        firsts = np.searchsorted(self.offsets, starts, "left")
        stops = np.searchsorted(self.offsets, ends, "right") - 1
        return ChunkSet.of(chain.from_iterable(map(range, firsts.tolist(), stops.tolist())))

    def _edges(self, chunks: ChunkSet) -> np.ndarray:
        """A range begins or ends wherever a bit differs from the one before it."""
        return self.offsets[ChunkSet(chunks.bits ^ (chunks.bits << 1)).indices()]

    def to_bytes(self) -> bytes:
        """Canonical JSON: equal manifests have equal bytes."""
        return self._canonical

    @cached_property
    def _canonical(self) -> bytes:
        step, history_id = self.version.step, self.version.history_id
        stored = _StoredManifest(MANIFEST_FORMAT, step, history_id, self.model_digest, self.tensors)
        data = msgspec.json.encode(stored, order="sorted")
        if data.isascii() and b"\x7f" not in data:
            return data
        # The format escapes all other characters, which only the slower encoder does.
        return json.dumps(json.loads(data), separators=(",", ":")).encode()


@lru_cache(maxsize=1)
def _image_of(tensors: tuple[tuple[Any, ...], ...]) -> Image:
    """The versions of a job share one image, which takes half a second to build for 235B."""
    return Image({name: (dtype, shape) for name, dtype, *shape in tensors})


def write_manifest(directory: Path, manifest: Manifest) -> str:
    """Complete a folder whose other files are already durable. Returns the manifest's digest."""
    write_atomic(directory / MANIFEST_FILE, manifest.to_bytes())
    return manifest.digest


def read_manifest(directory: Path) -> Manifest:
    """Raises WeightsInvalid, also if the folder is incomplete."""
    path = directory / MANIFEST_FILE
    try:
        return decode_manifest(path.read_bytes(), path)
    except FileNotFoundError:
        raise WeightsInvalid(
            f"{directory} has no {MANIFEST_FILE}: it was never completed, or was removed"
        ) from None


def decode_manifest(data: bytes, path: Path | str, digest: str = "") -> Manifest:
    """`path` is where `data` came from. A caller that expects a `digest` learns from it that the
    bytes are unaltered, which is faster. Raises WeightsInvalid."""
    if digest and (found := hashlib.sha256(data).hexdigest()) != digest:
        raise WeightsInvalid(f"the manifest has the digest {found}, not {digest}")
    try:
        stored = msgspec.json.decode(data, type=_StoredManifest)
    except msgspec.DecodeError as e:
        raise WeightsInvalid(f"{path} is not a manifest: {e}") from None
    if stored.format != MANIFEST_FORMAT:
        raise WeightsInvalid(f"{path}: manifest format {stored.format} is not supported")
    manifest = Manifest(Version(stored.step, stored.token), stored.tensors)
    if digest:  # the values of the cached properties
        vars(manifest).update(digest=digest, model_digest=stored.model_digest, _canonical=data)
    elif manifest.model_digest != stored.model_digest:
        raise WeightsInvalid(f"{path} was altered: its model_digest does not match its tensors")
    return manifest.prepared()


def read_and_verify(directory: Path, *, finite: bool = False) -> Manifest:
    """Compare every tensor of a folder with its manifest. With `finite`, also reject NaN and
    infinity. Raises WeightsInvalid, which names the first bad tensor."""
    manifest = read_manifest(directory)

    def verify(name: str) -> None:
        entry, raw = manifest.tensors[name], tensors.raw(name)
        if not entry.matches(raw):
            kind = "sha256" if entry.sha256 else "checksum"
            raise WeightsInvalid(f"{directory}: tensor {name} differs from its {kind}")
        if finite and has_non_finite(raw, entry.dtype):
            raise WeightsInvalid(f"{directory}: tensor {name} has NaN or infinite values")

    with open_tensors(directory, manifest) as tensors, ThreadPoolExecutor(HASH_THREADS) as threads:
        list(threads.map(verify, manifest.tensors))
    return manifest


def hash_files(paths: Iterable[Path]) -> dict[str, TensorEntry]:
    """The entries of all tensors in these safetensors files. Raises WeightsInvalid."""
    tensors = {}
    for path in paths:
        try:
            with closing(TensorFile(path)) as file:
                for name, span in file.tensors.items():
                    with file.raw(name) as raw:
                        tensors[name] = tensor_entry(span.dtype, span.shape, raw, path.name)
        except (OSError, TensorFileError) as e:
            raise WeightsInvalid(f"{path}: {e}") from e
    return tensors


def checkpoint_manifest(directory: Path) -> Manifest:
    """Compute the manifest of a Hugging Face checkpoint that was never published, as step 0 with
    an empty history id. Reads all weights. Raises WeightsInvalid."""
    tensors = hash_files(checkpoint_files(directory))
    if not tensors:
        raise WeightsInvalid(f"{directory} holds no weights (*.safetensors)")
    return Manifest(Version(0, ""), tensors)


def checkpoint_files(directory: Path) -> list[Path]:
    """The files in the index, else `model.safetensors`, else all. Raises WeightsInvalid."""
    index = directory / "model.safetensors.index.json"
    try:
        names = set(json.loads(index.read_bytes())["weight_map"].values())
        return [directory / name for name in sorted(names)]
    except FileNotFoundError:
        whole = directory / WEIGHTS_FILE
        return [whole] if whole.is_file() else glob(directory, "*.safetensors")
    except (ValueError, KeyError, TypeError, AttributeError, OSError) as e:
        raise WeightsInvalid(f"{index}: not an index of weights: {e}") from e


def stored_parameters(directory: Path) -> int:
    """How many numbers a Hugging Face checkpoint holds, or 0 if it cannot be read yet."""
    items = 0
    try:
        for path in checkpoint_files(directory):
            with closing(TensorFile(path)) as file:
                items += sum(math.prod(span.shape) for span in file.tensors.values())
    except (OSError, TensorFileError, WeightsInvalid):
        return 0
    return items


class FolderTensors:
    """The memory-mapped tensors of a policy folder. Use it in `with`."""

    def __init__(self, files: dict[str, TensorFile], manifest: Manifest) -> None:
        self._files = files
        self._manifest = manifest

    def raw(self, name: str) -> memoryview:
        """The bytes of a tensor, valid until `close`."""
        return self._files[self._manifest.tensors[name].file].raw(name)

    def close(self) -> None:
        for file in self._files.values():
            file.close()

    def __enter__(self) -> FolderTensors:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


def open_tensors(directory: Path, manifest: Manifest) -> FolderTensors:
    """Map the tensors of `directory`. Raises WeightsInvalid unless their names, dtypes and shapes
    are those of the manifest."""
    files: dict[str, TensorFile] = {}
    opened = FolderTensors(files, manifest)
    try:
        for name in sorted({t.file for t in manifest.tensors.values()}):
            files[name] = TensorFile(directory / name)
        for name, entry in manifest.tensors.items():
            found = files[entry.file].tensors.get(name)
            if found is None:
                raise TensorFileError(f"tensor {name} is not in {entry.file}")
            if (found.dtype, found.shape) != (entry.dtype, entry.shape):
                raise TensorFileError(
                    f"tensor {name} is {found.dtype} {found.shape}, "
                    f"the manifest says {entry.dtype} {entry.shape}"
                )
        extra = {n for f in files.values() for n in f.tensors} - set(manifest.tensors)
        if extra:
            raise TensorFileError(f"tensor {min(extra)} is not in the manifest")
    except (OSError, TensorFileError) as e:
        opened.close()
        raise WeightsInvalid(f"{directory}: {e}") from e
    return opened
