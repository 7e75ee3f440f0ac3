"""The messages of a weight server. Each request type names its route and its answer."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from torchtitan_rl_ft.compat.holders.messages import ListPieces, Push
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.manifest import Manifest

MISMATCH = "differs from its checksum"
"""Part of a `Copy.problem` that is about damaged bytes."""

FILE_ROUTE = "/v1/buffers/{id}/{name}"
"""GET the manifest or the weights file of a buffer. The reader has to verify the bytes: the buffer
may be recycled meanwhile."""


class Copy(msgspec.Struct):
    """What one buffer holds of the manifest with this `digest`. `path` is a policy folder once the
    copy is `complete`. `problem` says why the request did not complete it."""

    id: str
    path: str
    version: Version
    digest: str
    chunks: set[int]
    nbytes: int
    complete: bool
    problem: str = ""


class Ping(msgspec.Struct):
    """Answered with `{}`, or with 500 if the process has to be replaced."""

    route: ClassVar[str] = "/v1/ping"


class Describe(msgspec.Struct):
    """Answered with a `Description`."""

    route: ClassVar[str] = "/v1/describe"


class Description(msgspec.Struct):
    """`ucx` is the version of that library, or "" if the server has no peers."""

    copies: list[tuple[Copy, Manifest]]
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
    upload was abandoned. Without `chunks` the copy was not just hashed by its writers, so it is
    verified again."""

    route: ClassVar[str] = "/v1/commit"
    id: str
    manifest: Manifest
    chunks: list[int]
    layouts: list[tuple[str, int, str]] = []
    """The dtype, rank count and hash function of each kind of engine."""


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
    """Get `chunks` from another server into buffer `id`, or if that is None into a new buffer that
    replaces the copies in `drop`. Answered with the `Copy`, also if the transfer failed: verified
    chunks are kept."""

    route: ClassVar[str] = "/v1/receive"
    id: str | None
    manifest: Manifest
    chunks: list[int]
    sender_url: str
    sender_id: str
    """Empty if the sender is a user's holder, which is asked with `Push` instead of `Send`."""

    drop: list[str] = []
    sender: str = ""


class Send(msgspec.Struct):
    """From a receiver: write `pieces` of buffer `id` to `address` of the NIXL agent `agent`.

    Each piece is a note for the receiver and a byte range. Answered with `{}` when all are written.
    The sender always writes: a NIXL read whose reader is killed can crash the other process.
    """

    route: ClassVar[str] = "/v1/send"
    id: str
    digest: str
    pieces: list[tuple[str, int, int]]
    agent: bytes
    address: int
    nixl: str
    stall_timeout_s: float | None = None
    """None: the sender's `weights.stall_timeout_s`."""


Request = Ping | Describe | Reserve | Free | Commit | Verify | Receive | Send | ListPieces | Push
