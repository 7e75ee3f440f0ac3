"""The wire types of POST /v1/generate, shared by the rollout role and the serving role.

    rollout --GenerateRequest--> serving
    rollout <--SampleChunk...--- serving    while samples grow, with `partial_interval_tokens`
    rollout <--Sample x n------- serving    at the end

msgspec checks the types and bounds of fields only when it decodes a message. The checks in
`__post_init__` also run when code constructs one.
"""

from __future__ import annotations

import functools
from array import array
from collections.abc import Sequence
from operator import methodcaller
from typing import TYPE_CHECKING, Annotated, Any, Self

import msgspec
import numpy as np
from msgspec import Meta, Struct

from torchtitan_rl_ft.base.limits import TOO_DEEP, is_too_deep
from torchtitan_rl_ft.config.derived.groups import POLICY
from torchtitan_rl_ft.config.sections.rollout import decodes_greedily
from torchtitan_rl_ft.journal.token_records import SampleRecords
from torchtitan_rl_ft.models.token_records import kinds
from torchtitan_rl_ft.models.token_records.kind import RecordKind

MAX_SAMPLES = 4096

NDJSON = "application/x-ndjson"
"""The content type of a response that streams partial samples, as in chunk_stream.py."""

MANY_HELD_TOKENS = 4096
"""A request counts as large if its partial samples (`GenerateRequest.held`) have more tokens than
this. Serving acknowledges a large packed request as soon as it has read it, so that the client can
send the next one."""

IMAGE_LOST = 410
"""The HTTP status for a request whose image is damaged, or missing from the run folder."""

FROZEN_VERSION = 0
"""The version number of tokens from a frozen model, such as a judge or a teacher. The policy's
versions count from 1."""

NOT_SAMPLED = -1
"""The placeholder version number of tokens that the model did not sample: those of prompts and of
an environment's observations."""

RECORD_BYTES_LIKE_A_TOKEN = 64

RECORDS_INTERVAL_TOKENS = 256
"""Records come only in chunks, and chunks of more tokens would keep the event loops busy."""

Count = Annotated[int, Meta(ge=0)]

LegTrace = tuple[str, float, float | None, float, int, float | None]
"""The timing of one engine's work on a sample, as (engine, sent_ms, first_token_ms, end_ms, tokens,
queue_ms). `queue_ms` is a duration. The other times count from the request's arrival at serving."""


def logprob_temperature(temperature: float, top_k: int) -> float:
    """Return the temperature at which SGLang computes the log-probs that it reports.

    SGLang reports log softmax(logits / temperature) over the whole vocabulary, before top-k and
    top-p truncate it. For greedy decoding it reports the log-softmax of the unscaled logits, which
    is temperature 1.
    """
    return 1.0 if decodes_greedily(temperature, top_k) else temperature


class RequestRejected(Exception):
    """The request is invalid, so no engine would accept it."""


class RequestFailed(Exception):
    """No engine completed the request.

    `tried` is True if the request itself caused the failure. It is False if the engines made no
    progress within the request's timeout.
    """

    def __init__(self, message: str, tried: bool) -> None:
        super().__init__(message)
        self.tried = tried


class Column(array):
    """A compact array with one int32 ("i") or float32 ("f") value per token.

    It needs about a tenth of the memory of a list, and compares equal to a list of the same values.
    """

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return self.tolist() == other if isinstance(other, list) else super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def bounds(self, default: int = 0) -> tuple[int, int]:
        """Return the smallest and the largest value, or `default` twice for an empty column."""
        values = np.asarray(self or [default])
        return int(values.min()), int(values.max())


# A field with one of these types holds a Column at run time: `__post_init__` copies the given
# values into one. In JSON the field is a list, or the little-endian bytes of the values in base64.
if TYPE_CHECKING:
    Ids = Logprobs = Versions = ChunkRecords = Any
else:
    Ids = list[int] | bytes
    Logprobs = list[float] | bytes
    Versions = list[Annotated[int, Meta(ge=1)]] | bytes
    ChunkRecords = None | msgspec.UnsetType  # JSON never has them


def encode(message: object, *, packed: bool = False) -> bytes:
    """Encode `message` as JSON.

    Each Column becomes a list, or a base64 string if `packed` is set.
    """
    return msgspec.json.encode(message, enc_hook=methodcaller("tobytes" if packed else "tolist"))


class SampleChunk(Struct):
    """New tokens of one sample, which serving streams while the sample grows.

    `sample` is the sample's index in its request. The chunk replaces that sample's tokens from
    position `start` on, so it can also take tokens back.
    """

    sample: int = msgspec.field(name="index")
    start: int
    output_ids: Ids
    logprobs: Logprobs
    versions: Ids
    finish_reason: str | None = None
    records: ChunkRecords = msgspec.UNSET
    """The `SampleRecords` of these tokens, if they have any. chunk_stream.py sends them."""

    def __post_init__(self) -> None:
        _make_columns(self)


class Sample(Struct, dict=True):
    """One response to a prompt, finished or partial.

    `logprobs` and `versions` have one entry per output token, because the policy can change in the
    middle of a sample. Serving fills in the fields after `finish_reason` once it is finished.
    """

    output_ids: Ids = []
    logprobs: Logprobs = []
    versions: Versions = []
    finish_reason: str | None = None
    """Why the sample ended: "stop" or "length". It is None while the sample is unfinished."""

    engine: str = ""
    """The engine that finished the sample."""

    min_version: int = 0
    max_version: int = 0
    legs: list[LegTrace] = []
    """The timing of each engine that worked on the sample, one entry per engine request. It is
    filled in only if the request set `trace`."""

    omitted: Count = 0
    """The number of leading tokens that a packed response leaves out, because the caller has them
    already from its own request or from streamed chunks."""

    sources: list[tuple[int, int, str]] = []
    """Which engine sampled which of the tokens that this request added, as (start, end, source). A
    source names one process of an engine, such as "engine-0@1f2e3d4c", or a pair of them joined by
    "+"."""

    input_logprobs: Logprobs | None = None
    """The log-probs of the prompt's tokens, if the request asked for them with `score_from`."""

    def __post_init__(self) -> None:
        _make_columns(self)
        if self.input_logprobs is not None:
            self.input_logprobs = Column("f", self.input_logprobs)

    @functools.cached_property
    def records(self) -> SampleRecords:
        """The records of the tokens. They are no field, because they can be large: only chunks
        carry them, and the journal keeps them in files."""
        return SampleRecords()

    @classmethod
    def copy_of(cls, other: Sample) -> Self:
        """Return a new sample with copies of the tokens, log-probs, versions and finish reason of
        `other`."""
        return cls(other.output_ids, other.logprobs, other.versions, other.finish_reason)

    @property
    def sampled_tokens(self) -> int:
        """The number of tokens that the model sampled, which excludes observations."""
        return int(np.count_nonzero(np.asarray(self.versions) != NOT_SAMPLED))

    def share_tokens(self, other: Sample) -> None:
        """Make this sample use the same tokens, log-probs, versions and records as `other`, without
        copying them."""
        self.output_ids = other.output_ids
        self.logprobs = other.logprobs
        self.versions = other.versions
        self.records = other.records
        self.omitted = other.omitted

    def chunk(self, index: int, start: int) -> SampleChunk:
        """Return the tokens from position `start` on as a chunk.

        `index` is this sample's index in its request.
        """
        tail = self.output_ids[start:], self.logprobs[start:], self.versions[start:]
        records = self.records.since(start) or msgspec.UNSET
        return SampleChunk(index, start, *tail, self.finish_reason, records)

    def chunks(self, index: int, start: int) -> list[SampleChunk]:
        """Like `chunk`, but in parts of at most RECORDS_INTERVAL_TOKENS if there are records."""
        first = self.chunk(index, start)
        later = []
        step = RECORDS_INTERVAL_TOKENS
        # The parts are taken from the end, which visits each piece of the records only once.
        for at in reversed(range(step, len(first.output_ids), step)) if first.records else ():
            records = first.records.since(start + at)
            tails = first.output_ids[at:], first.logprobs[at:], first.versions[at:]
            later.append(SampleChunk(index, start + at, *tails, first.finish_reason, records))
            first.finish_reason = None
            first.records.cut(start + at)
            del first.output_ids[at:], first.logprobs[at:], first.versions[at:]
        return [first, *reversed(later)]

    def apply(self, chunk: SampleChunk) -> bool:
        """Replace this sample's tokens from `chunk.start` on with those of `chunk`, and return
        True.

        If the chunk starts beyond the sample's end, which would leave a gap, return False and
        change nothing.
        """
        if not 0 <= chunk.start <= len(self.output_ids):
            return False
        self.output_ids[chunk.start :] = chunk.output_ids
        self.logprobs[chunk.start :] = chunk.logprobs
        self.versions[chunk.start :] = chunk.versions
        self.records.cut(chunk.start)
        if chunk.records:
            self.records.extend(chunk.records)
        self.finish_reason = chunk.finish_reason
        return True

    def to_json(self, omit: int = 0) -> dict[str, Any]:
        """Return the sample's fields for a response, without its first `omit` tokens.

        A sample from a frozen model gets null as its versions. It then fails to decode as a Sample,
        so it cannot be trained on by mistake.
        """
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
    """The sampling parameters that say when a sample ends.

    Serving reads these itself, besides passing them to the engine. The defaults are SGLang's.
    """

    max_new_tokens: Count = 128
    min_new_tokens: Count = 0
    stop_token_ids: list[int] | None = None
    stop: str | list[str] | None = None


class GenerateRequest(Struct, frozen=True, omit_defaults=True):
    """A request to serving for `n` samples of one prompt."""

    route = "/v1/generate"

    request_id: str
    input_ids: list[int]
    """The prompt's token ids. Negative ids stand for images (see models/images/tokens.py)."""

    n: Annotated[int, Meta(ge=1, le=MAX_SAMPLES)]
    sampling: dict[str, Any] = {}
    """SGLang's sampling parameters."""

    seeds: list[int] | None = None
    """The sampling seed of each of the `n` samples."""

    timeout_s: float = 0.0
    """Serving fails the request if neither this request nor those queued ahead of it make progress
    for this long. The caller must set a positive value."""

    group: str = POLICY
    """The engine group that should answer. By default, that is any group that serves the policy."""

    held: Sequence[Sample] | None = None
    """The unfinished samples that the caller already has, one for each of the `n` samples. Serving
    continues them instead of starting from the prompt."""

    partial_interval_tokens: Count = 0
    """If positive, serving streams new tokens often enough that the caller lacks fewer than this
    many tokens of any sample. 0 turns streaming off."""

    trace: bool | None = False
    """Whether serving records the timing of each engine's work in `Sample.legs`."""

    packed: bool = False
    """Whether to use the compact form of the response. It has its per-token arrays in base64, does
    not repeat tokens that were streamed (see `Sample.omitted`), and includes heartbeats."""

    affinity: str = ""
    """A key for requests that share a prefix, such as the turns of an episode. Serving prefers to
    send them to the same engine, which has that prefix cached."""

    score_from: Count = 0
    """If positive, the response also has the log-probs of `input_ids[score_from:]`, at temperature
    1. Such a request must generate exactly one token."""

    stop_in_thinking: bool = True
    """Whether the strings in `sampling.stop` also end a sample inside thinking tags."""

    records: dict[str, dict[str, Any]] = {}
    """The kinds of records to report for each new token, with their parameters (see
    models/token_records/). All tokens then come in chunks, which carry the records."""

    records_from: Annotated[int, Meta(ge=1)] = 1
    """The index of the first of `input_ids` whose record the caller lacks, for the kinds that cover
    the input. Those records come with a sample's first token."""

    def __post_init__(self) -> None:
        if not self.timeout_s > 0:
            raise ValueError("timeout_s must be a positive number")
        if self.seeds is not None and len(self.seeds) != self.n:
            raise ValueError(f"{len(self.seeds)} seeds for {self.n} samples")
        if self.held and len(self.held) != self.n:
            raise ValueError(f"held has {len(self.held)} entries for {self.n} samples")
        if is_too_deep(self.sampling):
            raise ValueError(f"sampling is {TOO_DEEP}")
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
        if self.record_kinds() and not (self.packed and self.partial_interval_tokens):
            raise ValueError("records needs packed and partial_interval_tokens")
        if self.records and (self.group != POLICY or self.records_from > len(self.input_ids)):
            raise ValueError("records needs the policy, and records_from within input_ids")

    def record_kinds(self) -> list[RecordKind]:
        return kinds.from_json(self.records) if self.records else []

    @property
    def recorded_inputs(self) -> int:
        """The number of input tokens that get records, of the kinds that cover the input."""
        return len(self.input_ids) - self.records_from

    def stop_rules(self) -> StopRules:
        return msgspec.convert(self.sampling, StopRules)


def count_tokens(samples: Sequence[Sample] | None) -> int:
    return sum(len(sample.output_ids) for sample in samples or ())


def work_of(records: SampleRecords) -> int:
    """How many tokens take as long to encode or copy as `records`, for `fairness.turn`."""
    return records.nbytes // RECORD_BYTES_LIKE_A_TOKEN


def _make_columns(tokens: Sample | SampleChunk) -> None:
    """Convert the per-token fields to Columns.

    Raises ValueError if their lengths differ, or if a value does not fit.
    """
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
