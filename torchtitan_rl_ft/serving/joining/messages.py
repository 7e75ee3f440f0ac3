"""What a job and its workers tell each other. Both run the same release of this package."""

from __future__ import annotations

import hashlib
from enum import StrEnum
from typing import Annotated, Any

import msgspec

from torchtitan_rl_ft.weights.proof import EngineLayout

RELEASE_HEADER = "X-Release"
"""Every request names the worker's release. Another one is answered with 412."""

OFFER_HEADER = "X-Offer"
"""Once a worker has an `Offer`, its requests name the `offer_digest`. If the job has come back with
another offer, it answers with CHANGED, so an engine with the old settings gets no link."""

CHANGED = 409

OFFER_ROUTE = "/v1/offer"
"""Answered with an `Offer` in MessagePack."""

MANIFEST_ROUTE = "/v1/manifest"
"""Answered with the current version's `manifest.json` once its digest differs from the query's
`after`, or else with 204 after POLL_S."""

LINK_ROUTE = "/v1/link"
"""A WebSocket (link.py). The query is a `Hello`."""

POLL_S = 10.0
ENDED = 410
"""The status of every request once the job has ended."""

# Serving sends these two through a link like an engine's requests, but the worker answers them.

HOLD_ROUTE = "/worker/hold"
"""Takes {"digest": ...} of a manifest, and is answered with `Held` once the worker has that
version. The worker keeps it until the engine has loaded it, or until the next such request."""

VERIFY_ROUTE = "/worker/verify"
"""Has the worker hash its copy, and fetch what is damaged. Answered with the number of such
chunks."""


class Offer(msgspec.Struct):
    """All that a worker needs to start engines, except for the weights."""

    rollout: dict[str, Any]
    """Keys of `[rollout]`."""

    load: int
    """The most samples that the job asks for at a time."""

    needs_prefix_cache: bool
    """Whether its requests share more than the text of their prompts."""

    layout: str
    """The `layout_name` of the job's own engines."""

    files: dict[str, bytes]


class Hello(msgspec.Struct):
    id: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{16}\Z")]
    """The same for all engines of one of the worker's slots."""

    host: Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9_.-]{1,64}\Z")]


class Held(msgspec.Struct):
    path: str
    checksums: dict[str, str] | None
    """What the engine must report, if it has another layout than the job's. The worker derives them
    from the bytes that it has compared with the manifest."""


class Reason(StrEnum):
    """Why a link ends."""

    LOST = "lost"  # it broke or went silent; nobody sends this
    # From the worker:
    LEAVES = "leaves"
    CRASHED = "crashed"  # its engine
    # From the job:
    REPLACE = "replace"  # the engine has failed, and the worker starts another
    REFUSED = "refused"  # the worker must not come back
    ENDED = "ended"


class Bye(msgspec.Struct, tag=True):
    reason: Reason
    text: str


def offer_digest(encoded: bytes) -> str:
    return hashlib.sha256(encoded).hexdigest()


def layout_name(layout: EngineLayout) -> str:
    """Engines with the same arguments and this name report the same checksums."""
    return f"{layout.dtype}, {layout.ranks} rank(s), on {'CPUs' if layout.on_cpu else 'GPUs'}"
