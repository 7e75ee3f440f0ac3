"""Requests to the serving role. Each names its route and the type of its answer.

`base.rpc.client.call` sends one, as does rollout's `ServingClient` in an event loop. The requests
that carry weights, samples or a session are beside those: weights/messages.py, samples.py and
serving/session/ownership.py.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

Seconds = Annotated[float, msgspec.Meta(gt=0)]

STATUS_ROUTE = "/v1/status"
VERSION_ROUTE = "/v1/version"


class Checked(msgspec.Struct):
    retired: list[int]


class Freed(msgspec.Struct):
    pending: bool = False


class Scaled(msgspec.Struct):
    previous: int


class Lent(msgspec.Struct, frozen=True):
    slot: int
    devices: tuple[int, ...]  # none on a CPU


class Profiling(msgspec.Struct):
    slots: list[int]


class VersionQuery(msgspec.Struct):
    after: int = 0
    timeout_s: float = 0.0


class TimedRequest(msgspec.Struct):
    route = "/v1/check"
    answer = Checked

    timeout_s: Seconds
    recent_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    """An engine that has sent a token within this time is not probed."""


class Usage(msgspec.Struct):
    added_ranks: int
    """What scaling has added to the ranks of the policy's engines. Negative if it removed some."""

    # The growth of these counters of /v1/status:
    engine_s: float
    idle_engine_s: float
    moved_samples: int
    reprefilled_tokens: int


class TakeUsage(msgspec.Struct):
    """What the engines have done since the job last asked. Serving keeps that mark with its
    counters, so no restart of either role counts anything twice."""

    route = "/v1/usage"
    answer = Usage


class Continuation(msgspec.Struct):
    source: str  # as in `Sample.sources`
    prompt: int
    output_ids: list[int]
    logprobs: list[float]


class Examined(msgspec.Struct):
    continuations: list[Continuation]
    starting: bool
    """A further engine is about to serve: it starts, or is set aside."""


class Examine(msgspec.Struct):
    """Make every engine continue the same prompts. 503 until they serve these weights."""

    route = "/v1/examine"
    answer = Examined

    history_id: str
    prompts: list[list[int]]
    samples: int
    """For all engines together. Each gets at least the first prompt."""
    tokens: int
    max_length: int
    temperature: float
    timeout_s: Seconds


class RetireWrong(msgspec.Struct):
    """End these engines, and forget the cached samples. 503 until they are gone."""

    route = "/v1/retire_wrong"
    answer = object

    sources: list[str]


class ReleaseRequest(msgspec.Struct):
    route = "/v1/release"
    answer = Freed

    timeout_s: Seconds
    """An engine that needs longer to drain and release is retired."""

    wait_s: Seconds | None = None
    """Answer after this at the latest. The answer has `pending` if an engine still has memory."""

    claim: str = ""
    """The id of a claim on another node. The answer has `pending` until serving has seen it."""


class ScaleRequest(msgspec.Struct):
    route = "/v1/scale"
    answer = Scaled

    engines: int | None = None
    gpus: list[int] | None = None
    """The GPUs that trainers leave to the engines. null: all."""


class Lend(msgspec.Struct):
    route = "/v1/lend"
    answer = Lent

    timeout_s: Seconds
    attempt: str | None = None
    """The job id."""
    devices: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The least number of devices that the slot must have."""
    borrower: str | None = None
    """Makes the request idempotent."""


class Return(msgspec.Struct):
    route = "/v1/return"
    answer = object

    slot: int
    attempt: str | None = None


class Vacate(msgspec.Struct):
    route = "/v1/vacate"
    answer = object

    borrower: str
    nodes: Annotated[int, msgspec.Meta(gt=0)]
    devices: Annotated[int, msgspec.Meta(gt=0)]
    """On each node."""
    among: list[str]
    """The names of the nodes that will do, best first."""
    attempt: str | None = None


class Profile(msgspec.Struct):
    route = "/v1/profile"
    answer = Profiling

    action: Literal["start", "stop"]
    folder: Annotated[str, msgspec.Meta(min_length=1)]


class Detach(msgspec.Struct):
    route = "/v1/detach"
    answer = object

    attempt: str
    outcome: Literal["retain", "dispose"]
