"""The messages of a weight server. Each request type names its route and its answer. Only the
stream of chunks is elsewhere (../chunk_stream.py).

Two things grow with the model, so each has a short form. A request names a manifest by its digest,
once that was posted to `MANIFEST_ROUTE`. And the chunks of a `Copy` are a bit mask in hexadecimal
digits, as those of a `Receive` may be.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, NamedTuple

import msgspec

from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.weights.chunk_set import ChunkSet
from torchtitan_rl_ft.weights.manifest import Manifest

MISMATCH = "differs from its checksum"
"""Part of a `Copy.problem` that is about damaged bytes."""

REGISTERING = "the sender is still registering its buffer"
"""The `Copy.problem` of a `Receive` that was not `patient`. Nothing has failed."""

MANIFEST_ROUTE = "/v1/manifests/{digest}"
"""POST a `manifest.json`. Answered with `{}` once it is parsed."""

UNKNOWN_MANIFEST = 428
"""The status of a request that names a manifest which the server lacks. It has had no effect."""

SENDER_REGISTERS = 423
"""The status of a `Send` that would have to wait for a buffer's registration or deregistration.
Nothing was written, and nothing will be."""

LARGE_BYTES = 1 << 20
"""A larger message is decoded in a thread."""


class Copy(msgspec.Struct):
    """What one buffer holds of the manifest with this `digest`. `path` is a policy folder once the
    copy is `complete`. `problem` says why the request did not complete it. `wire_bytes` is what the
    chunks that a `Receive` has added took on the network."""

    id: str
    path: str
    version: Version
    digest: str
    chunks: ChunkSet
    nbytes: int
    complete: bool
    problem: str = ""
    wire_bytes: int = 0


class Received(NamedTuple):
    """The result of a transfer: the indices of the chunks that arrived intact, the `problem` that
    kept the others from arriving or "", and what the intact ones took on the network."""

    chunks: ChunkSet
    problem: str
    wire_bytes: int = 0


class Ping(msgspec.Struct):
    """Answered with `{}`, or with 500 if the process has to be replaced."""

    route: ClassVar[str] = "/v1/ping"


class Describe(msgspec.Struct):
    """Answered with a `Description`."""

    route: ClassVar[str] = "/v1/describe"
    manifests: list[str] | None = None
    """The digests of the manifests to include, by default all."""


class Description(msgspec.Struct):
    """`ucx` is the version of that library, or "" if the server has not loaded it."""

    copies: list[tuple[Copy, Manifest | None]]
    ucx: str


class Reserve(msgspec.Struct):
    """Free the copies in `drop`, then open an upload. Answered with its id and file; 507 if there
    is no memory."""

    route: ClassVar[str] = "/v1/reserve"
    step: int
    nbytes: int
    drop: list[str] = []


class Free(msgspec.Struct):
    """Free the copies in `drop`. Answered with `{}`."""

    route: ClassVar[str] = "/v1/free"
    drop: list[str]


class Commit(msgspec.Struct):
    """Record that buffer `id` holds `chunks`. Idempotent. Answered with `Committed`; 404 if the
    upload was abandoned. Without `chunks` the copy was not just hashed by its writers, so the
    server hashes what it has not verified yet, or everything if it derives checksums from it."""

    route: ClassVar[str] = "/v1/commit"
    id: str
    manifest: Manifest | str
    chunks: list[int]
    layouts: list[tuple[str, int, bool]] = []
    """For each kind of engine: its dtype, its rank count, and whether it runs on a CPU."""


class Committed(msgspec.Struct):
    """If the copy is complete, `checksums` has what the engines of each layout must report, or
    None where that cannot be derived."""

    copy: Copy
    checksums: list[dict[str, str] | None]


class Verify(msgspec.Struct):
    """Hash buffer `id` again and forget the chunks that differ. Answered with the `Copy`."""

    route: ClassVar[str] = "/v1/verify"
    id: str


class Receive(msgspec.Struct):
    """Get `chunks` from another server into buffer `id`, or if that is None into a new buffer.
    Those that it holds are left out. The copies in `drop` make room. Answered with the `Copy`, also
    if the transfer failed: verified chunks are kept.

    Without chunks, this only allocates the buffer. With NIXL, both sides also register theirs.
    """

    route: ClassVar[str] = "/v1/receive"
    id: str | None
    manifest: Manifest | str
    chunks: list[int] | Annotated[str, msgspec.Meta(pattern="^[0-9a-f]+$")]
    sender_url: str
    sender_id: str
    drop: list[str] = []
    patient: bool = True
    """Whether to wait for the sender to register its buffer, rather than answer `REGISTERING`."""

    @property
    def wanted(self) -> ChunkSet:
        return _chunk_set(self.chunks)


class Register(msgspec.Struct):
    """From a receiver, before `Send`: register buffer `id` with NIXL, which can take minutes with
    RDMA. Answered within twice `wait_s` with whether that is done."""

    route: ClassVar[str] = "/v1/register"
    id: str
    wait_s: float


class Send(msgspec.Struct):
    """From a receiver: write `pieces` of buffer `id` to `address` of the NIXL agent `agent`.

    Each piece is a note for the receiver and a byte range. Answered with `{}` when all are written.
    It is refused with `SENDER_REGISTERS` well before the receiver would see a stall.
    The sender always writes: a NIXL read whose reader is killed can crash the other process.
    """

    route: ClassVar[str] = "/v1/send"
    id: str
    digest: str
    pieces: list[tuple[str, int, int]]
    agent: bytes
    address: int
    nixl: str


Request = Ping | Describe | Reserve | Free | Commit | Verify | Receive | Register | Send


def encode_answer(answer: Any) -> bytes:
    return msgspec.json.encode(answer, enc_hook=ChunkSet.hex)


def decode_answer[T](body: bytes, kind: type[T]) -> T:
    """Raises msgspec.DecodeError."""
    return msgspec.json.decode(body, type=kind, dec_hook=lambda _, chunks: _chunk_set(chunks))


def _chunk_set(chunks: str | list[int]) -> ChunkSet:
    return ChunkSet(int(chunks, 16)) if isinstance(chunks, str) else ChunkSet.of(chunks)
