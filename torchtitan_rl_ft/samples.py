"""The wire types of POST /v1/generate, shared by the rollout role and the serving role.

    rollout --GenerateRequest--> serving
    rollout <--SampleChunk...--- serving    while samples grow, with `partial_interval_tokens`
    rollout <--Sample x n------- serving    at the end

msgspec checks types and bounds on decoding. The `__post_init__` checks also run on construction.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from operator import methodcaller
from typing import TYPE_CHECKING, Annotated, Any, Self

import msgspec
import numpy as np
from msgspec import Meta, Struct

from torchtitan_rl_ft.config.derived.groups import POLICY

MAX_SAMPLES = 4096

NDJSON = "application/x-ndjson"
"""Content type of a response that streams chunks."""

MANY_HELD_TOKENS = 4096
"""Serving acknowledges a packed request with more held tokens as soon as it has read it."""

IMAGE_LOST = 410
"""The status of a request whose image is missing from the run folder, or damaged."""

FROZEN_VERSION = 0
"""The version of a frozen engine group's weights. Policy versions count from 1."""

NOT_SAMPLED = -1
"""The version of the tokens of prompts and observations."""

Count = Annotated[int, Meta(ge=0)]

LegTrace = tuple[str, float, float | None, float, int, float | None]
"""One engine's work on a sample: (engine, sent_ms, first_token_ms, end_ms, tokens, queue_ms).
Times count from the arrival of the request; `queue_ms` is a duration."""

GREEDY_BELOW = 1e-6  # SGLang decodes greedily below this temperature


def logprob_temperature(temperature: float, top_k: int) -> float:
    """The temperature of the log-probs that SGLang reports under these sampling parameters.

    It reports log softmax(logits / temperature) over the whole vocabulary, before top-k and top-p
    truncate it. For greedy decoding it reports the log-softmax of the unscaled logits.
    """
    return 1.0 if temperature < GREEDY_BELOW or top_k == 1 else temperature


class RequestRejected(Exception):
    """The request is invalid, so no engine would accept it."""


class RequestFailed(Exception):
    """No engine completed the request.

    `tried` is True if the request itself is the cause. Otherwise the engines made no progress
    within its timeout.
    """

    def __init__(self, message: str, tried: bool) -> None:
        super().__init__(message)
        self.tried = tried


class Column(array):
    """One int32 ("i") or float32 ("f") per token, in a tenth of the memory of a list. It equals a
    list of the same values."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return self.tolist() == other if isinstance(other, list) else super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def bounds(self, default: int = 0) -> tuple[int, int]:
        """The smallest and the largest value."""
        values = np.asarray(self or [default])
        return int(values.min()), int(values.max())


# A field of these types holds a Column, a copy of the given values. In JSON it is a list,
# or the little-endian values in base64.
if TYPE_CHECKING:
    Ids = Logprobs = Versions = Any
else:
    Ids = list[int] | bytes
    Logprobs = list[float] | bytes
    Versions = list[Annotated[int, Meta(ge=1)]] | bytes


def encode(message: object, *, packed: bool = False) -> bytes:
    """JSON, with each Column as a list, or in base64 if `packed`."""
    return msgspec.json.encode(message, enc_hook=methodcaller("tobytes" if packed else "tolist"))


class SampleChunk(Struct):
    """Replaces the tokens of a request's sample number `sample` from position `start` on."""

    sample: int = msgspec.field(name="index")
    start: int
    output_ids: Ids
    logprobs: Logprobs
    versions: Ids
    finish_reason: str | None = None

    def __post_init__(self) -> None:
        _make_columns(self)


class Sample(Struct):
    """One response to a prompt, finished or partial.

    `logprobs` and `versions` have one entry per output token, because the policy can change in the
    middle of a sample. Serving fills in the fields after `finish_reason` once it is finished.
    """

    output_ids: Ids = []
    logprobs: Logprobs = []
    versions: Versions = []
    finish_reason: str | None = None
    """Either "stop" or "length"; None while the sample is partial."""

    engine: str = ""
    """The engine that finished the sample."""

    min_version: int = 0
    max_version: int = 0
    legs: list[LegTrace] = []
    """Empty unless the request asked for a trace."""

    omitted: Count = 0
    """The number of leading tokens that a packed response leaves out, as the caller has them."""

    sources: list[tuple[int, int, str]] = []
    """(start, end, source) for the tokens that this request has added. A source names one
    incarnation of an engine, such as "engine-0@1f2e3d4c", or a pair of them joined by "+"."""

    input_logprobs: Logprobs | None = None
    """Those that `GenerateRequest.score_from` asked for."""

    def __post_init__(self) -> None:
        _make_columns(self)
        if self.input_logprobs is not None:
            self.input_logprobs = Column("f", self.input_logprobs)

    @classmethod
    def copy_of(cls, other: Sample) -> Self:
        """A copy of the tokens and the finish reason of `other`."""
        return cls(other.output_ids, other.logprobs, other.versions, other.finish_reason)

    @property
    def sampled_tokens(self) -> int:
        return int(np.count_nonzero(np.asarray(self.versions) != NOT_SAMPLED))

    def share_tokens(self, other: Sample) -> None:
        """Use the columns of `other` without copying them."""
        self.output_ids = other.output_ids
        self.logprobs = other.logprobs
        self.versions = other.versions
        self.omitted = other.omitted

    def chunk(self, index: int, start: int) -> SampleChunk:
        """The tokens from `start` on. `index` is the sample's position in its request."""
        tail = self.output_ids[start:], self.logprobs[start:], self.versions[start:]
        return SampleChunk(index, start, *tail, self.finish_reason)

    def apply(self, chunk: SampleChunk) -> bool:
        """Apply `chunk`. Returns False and changes nothing if that would leave a gap."""
        if not 0 <= chunk.start <= len(self.output_ids):
            return False
        self.output_ids[chunk.start :] = chunk.output_ids
        self.logprobs[chunk.start :] = chunk.logprobs
        self.versions[chunk.start :] = chunk.versions
        self.finish_reason = chunk.finish_reason
        return True

    def to_json(self, omit: int = 0) -> dict[str, Any]:
        """The form in a response. A sample of a frozen group has null versions, so it does not
        decode as a Sample and cannot be trained on by mistake."""
        fields = msgspec.structs.asdict(self)
        del fields["omitted"]
        if omit:
            fields |= {key: fields[key][omit:] for key in ("output_ids", "logprobs", "versions")}
            fields["omitted"] = omit
        if not self.legs:
            del fields["legs"]
        if self.input_logprobs is None:
            del fields["input_logprobs"]
        if self.max_version == FROZEN_VERSION:
            fields |= {"versions": None, "min_version": None, "max_version": None}
        return fields


class StopRules(Struct):
    """The sampling parameters that serving reads itself, with SGLang's defaults."""

    max_new_tokens: Count = 128
    min_new_tokens: Count = 0
    stop_token_ids: list[int] | None = None
    stop: str | list[str] | None = None


class GenerateRequest(Struct, frozen=True, omit_defaults=True):
    """Asks for `n` samples of one prompt."""

    route = "/v1/generate"

    request_id: str
    input_ids: list[int]
    """Negative ones name images (images/tokens.py)."""

    n: Annotated[int, Meta(ge=1, le=MAX_SAMPLES)]
    sampling: dict[str, Any] = {}
    """SGLang's sampling parameters."""

    seeds: list[int] | None = None
    """One per sample."""

    timeout_s: float = 0.0
    """How long neither the request nor those that it waits for may advance. Required."""

    group: str = POLICY
    """The engine group to ask; by default, all groups that serve the policy."""

    held: Sequence[Sample] | None = None
    """Partial samples to resume, one per sample."""

    partial_interval_tokens: Count = 0
    """Stream chunks, so that the caller is always fewer than this many tokens behind on every
    sample. 0 turns this off."""

    trace: bool | None = False
    """Fill in `Sample.legs`."""

    packed: bool = False
    """Answer with columns in base64, do not repeat streamed tokens (`Sample.omitted`), and send
    heartbeats."""

    affinity: str = ""
    """Requests with the same key share a prefix, so they prefer the engine that has it."""

    score_from: Count = 0
    """Also return the log-probs of `input_ids[score_from:]`, at temperature 1. The request must
    generate one token. 0 turns this off."""

    stop_in_thinking: bool = True
    """Whether `sampling.stop` also applies while the model thinks."""

    def __post_init__(self) -> None:
        if not self.timeout_s > 0:
            raise ValueError("timeout_s must be a positive number")
        if self.seeds is not None and len(self.seeds) != self.n:
            raise ValueError(f"{len(self.seeds)} seeds for {self.n} samples")
        if self.held and len(self.held) != self.n:
            raise ValueError(f"held has {len(self.held)} entries for {self.n} samples")
        for name in ("n", "sampling_seed"):
            if name in self.sampling:
                raise ValueError(f"sampling.{name} is set by n and seeds")
        try:
            self.stop_rules()
        except msgspec.ValidationError as e:
            raise ValueError(str(e).replace("`$.", "`$.sampling.")) from e
        if self.score_from and self.score_from >= len(self.input_ids):
            raise ValueError("score_from must be less than the number of input_ids")
        has_partials = self.held or self.partial_interval_tokens
        if self.score_from and (has_partials or self.stop_rules().max_new_tokens != 1):
            raise ValueError("score_from needs sampling.max_new_tokens = 1, and no partial samples")

    def stop_rules(self) -> StopRules:
        return msgspec.convert(self.sampling, StopRules)


def count_tokens(samples: Sequence[Sample] | None) -> int:
    return sum(len(sample.output_ids) for sample in samples or ())


def _make_columns(tokens: Sample | SampleChunk) -> None:
    try:
        tokens.output_ids = Column("i", tokens.output_ids)
        tokens.logprobs = Column("f", tokens.logprobs)
        tokens.versions = Column("i", tokens.versions)
    except OverflowError as e:
        raise ValueError("a sample has a token or a version that does not fit in 32 bits") from e
    ids = len(tokens.output_ids)
    logprobs = len(tokens.logprobs)
    versions = len(tokens.versions)
    if not ids == logprobs == versions:
        raise ValueError(f"a sample has {ids} tokens, {logprobs} log-probs, {versions} versions")
