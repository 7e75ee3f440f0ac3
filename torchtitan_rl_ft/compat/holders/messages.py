"""The messages of the holder API (docs/reference/routes.md), which names weights by version and
byte range.

A holder is a weight server, or a user's process that serves `/v1/pieces` and `/v1/push`.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from torchtitan_rl_ft.rpc.serving import Seconds
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.image import Range

Piece = tuple[int, int, str]
"""A byte range of an image, and its XXH3-128."""


class OfVersion(msgspec.Struct, omit_defaults=True):
    step: Annotated[int, msgspec.Meta(ge=0)]
    token: str

    @property
    def version(self) -> Version:
        return Version(self.step, self.token)


# To a holder --------------------------------------------------------------------------------


class ReserveImage(OfVersion):
    route: ClassVar[str] = "/v1/reserve"
    header: bytes


class Offer(OfVersion):
    route: ClassVar[str] = "/v1/offer"
    file: str
    ranges: list[Range]
    assets: str | None = None


class Fetch(OfVersion):
    route: ClassVar[str] = "/v1/fetch"
    layout_digest: str
    nbytes: int
    timeout_s: Seconds
    manifest_digest: str | None = None


class ListPieces(OfVersion):
    route: ClassVar[str] = "/v1/pieces"
    ranges: list[Range] | None = None


class Pieces(msgspec.Struct):
    header: bytes
    pieces: list[Piece]
    id: str = ""
    """The buffer, if the holder is a weight server."""


class Assets(msgspec.Struct):
    """The answer of `GET /v1/assets`."""

    files: dict[str, bytes]


class Push(OfVersion):
    route: ClassVar[str] = "/v1/push"
    layout_digest: str
    ranges: list[Range]
    agent: bytes
    address: int
    nbytes: int
    nixl: str
    stall_timeout_s: Seconds


# To serving ---------------------------------------------------------------------------------


class Held(OfVersion):
    layout_digest: str
    whole: bool
    pieces: list[Piece] | None = None
    """None: as in the previous report."""


class Report(msgspec.Struct):
    route: ClassVar[str] = "/v1/holders"
    name: str
    kind: Literal["source", "relay"]
    url: Annotated[str, msgspec.Meta(pattern="^http://")]
    pid: int
    start_time: float
    host: str
    held: list[Held]


class LeaseRequest(OfVersion):
    route: ClassVar[str] = "/v1/holders/lease"
    name: str
    missing: list[Range]
    timeout_s: float


class Returned(msgspec.Struct):
    route: ClassVar[str] = "/v1/holders/returned"
    lease: str
    ok: bool
    cause: str | None = None
