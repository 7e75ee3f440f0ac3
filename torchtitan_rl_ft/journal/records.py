"""Plain-data records of the journal: sealed batches, commits, members. No torch, no pickle."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import Any, BinaryIO, NamedTuple

import msgspec
import numpy as np

from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.batch_records import (
    PLACE_ARRAYS,
    RECORD_KEYS,
    BatchRecords,
    Peers,
    Place,
    Read,
)
from torchtitan_rl_ft.models.token_records.kind import name_of
from torchtitan_rl_ft.models.token_records.rows import Records

BATCH_FORMAT = 1

# dtype of each array of a sealed batch; N samples, T tokens over all samples. To the trainer,
# each sequence of an episode is a sample, with the episode's reward and advantage.
ARRAYS: dict[str, Any] = {
    "tokens": np.int32,  # [T] prompt then response of each sample
    "sample_offsets": np.int64,  # [N + 1] sample i is tokens[offsets[i]:offsets[i + 1]]
    "prompt_lens": np.int32,  # [N]
    "logprobs": np.float32,  # [T] behaviour log-prob of each token; 0 on prompts
    "loss_mask": np.uint8,  # [T] 1 where the token is trained on
    "versions": np.int32,  # [T] policy version that sampled the token; -1 on prompts
    "weights": np.float32,  # [T] loss weights: the batch objective is sum_t weights[t] * loss[t]
    "advantages": np.float32,  # [N]
    "rewards": np.float32,  # [N]
    "group_ids": np.int64,  # [N] journal id of the prompt group
}
TEACHER_LOGPROBS = "teacher_logprobs"
LOSS_DIVISOR = "loss_divisor"  # in `meta`, if each sample's loss is divided by that constant

# A batch that needs none of these stores none, so they do not change its digest.
OPTIONAL_ARRAYS: dict[str, Any] = {
    "episode_of": np.int32,  # [N] ascending from 0; absent if each episode has one sequence
    TEACHER_LOGPROBS: np.float32,  # [T] 0 where not sampled; absent without a teacher
    **dict.fromkeys(PLACE_ARRAYS, np.int64),  # [N] absent if the tokens have no records
}
KNOWN_ARRAYS = ARRAYS | OPTIONAL_ARRAYS
PER_TOKEN = ("tokens", "logprobs", "loss_mask", "versions", "weights", TEACHER_LOGPROBS)

# The names of safetensors' types, in the order in which that library stores arrays.
_DTYPES: dict[Any, str] = {np.int64: "I64", np.float32: "F32", np.int32: "I32", np.uint8: "U8"}


def episode_of(arrays: Mapping[str, np.ndarray]) -> np.ndarray:
    """The episode of each sequence of a batch or a prompt group."""
    return arrays.get("episode_of", np.arange(len(arrays["prompt_lens"]), dtype=np.int32))


class BatchCorrupt(Exception):
    """The bytes are not a sealed batch, or not the one that was asked for."""


@dataclass(frozen=True)
class SealedBatch:
    """An immutable training batch.

    Any number of replica groups computes the same gradient from it, because `weights` is normalised
    over the whole batch.
    """

    batch_id: int
    arrays: dict[str, np.ndarray]
    meta: dict[str, Any]  # JSON: reward/mean, reward/std, policy_age/mean, dropped_groups, ...
    stored_records: BatchRecords | None = None  # see `reading_records`

    @property
    def n_samples(self) -> int:
        return len(self.arrays["prompt_lens"])

    @property
    def n_tokens(self) -> int:
        return len(self.arrays["tokens"])

    def lengths(self) -> np.ndarray:
        """Tokens of each sample, [N]."""
        return np.diff(self.arrays["sample_offsets"])

    def episodes_in(self, samples: np.ndarray | slice = slice(None)) -> float:
        """The number of episodes among `samples`. Each of k sequences of one counts as 1 / k."""
        episodes = episode_of(self.arrays)
        sequences = np.bincount(episodes)
        return float((np.bincount(episodes[samples], minlength=len(sequences)) / sequences).sum())

    def share_of(self, samples: np.ndarray) -> float:
        """The part of the loss's divisor that is due to `samples`. Dividing their weights by it
        gives the loss of a batch of only these samples. 0 if none of their tokens is trained."""
        weights, at = self.arrays["weights"], self.arrays["sample_offsets"]
        total = float(np.sum([weights[at[i] : at[i + 1]].sum(dtype=np.float64) for i in samples]))
        if total and LOSS_DIVISOR in self.meta:
            return self.episodes_in(samples) / self.episodes_in()
        return total

    def has_records(self, name: str) -> bool:
        """Whether the batch has records of this kind. If so, every token that the kind covers has
        its record, except in a sample without a sampled token. A batch lacks a kind if the job that
        sealed it did not need that."""
        return name in map(name_of, self.meta.get(RECORD_KEYS, ()))

    def reading_records(self, read: Read, peers: Peers | None = None) -> SealedBatch:
        """This batch, with `read` as the source of its records."""
        has_any = RECORD_KEYS in self.meta
        return replace(self, stored_records=BatchRecords(read, peers)) if has_any else self

    def record_places(self, samples: Iterable[int] | None = None) -> list[Place]:
        """Where the records of these samples are, by default of all. Empty if it has none."""
        if RECORD_KEYS not in self.meta:
            return []
        if samples is None:
            samples = range(self.n_samples)
        columns = [self.arrays[name] for name in ("group_ids", *PLACE_ARRAYS)]
        return [Place(*(int(column[i]) for column in columns)) for i in samples]

    def load_records(self, samples: Iterable[int]) -> None:
        """Fetch the records of these samples in few requests, unless the batch has none. This is a
        collective over the group, also for a rank without samples. Raises RecordsCorrupt, and the
        errors of the batch's source."""
        if RECORD_KEYS in self.meta:
            assert self.stored_records is not None
            self.stored_records.load_together(self.record_places(samples))

    def sample_records(self, name: str, sample: int) -> Records:
        """One row for each token of a sample, from the first of its prompt on, without a copy.
        Fetches them if need be."""
        assert self.stored_records is not None
        return self.stored_records.of(self.record_places([sample])[0], name)

    def records(self, name: str, tokens: np.ndarray) -> Records:
        """One row for each of `tokens`, which are indices in the batch's token arrays. Fetches
        them if need be."""
        if not len(tokens):
            return self.sample_records(name, 0).between(0, 0)
        offsets = self.arrays["sample_offsets"]
        samples = np.searchsorted(offsets, tokens, side="right") - 1
        assert self.stored_records is not None
        self.stored_records.load(self.record_places(np.unique(samples)))
        breaks = np.flatnonzero((np.diff(tokens) != 1) | (np.diff(samples) != 0)) + 1
        runs = []
        for first, end in zip([0, *breaks], [*breaks, len(tokens)], strict=True):
            start = tokens[first] - offsets[samples[first]]
            own = self.sample_records(name, samples[first])
            runs.append(own.between(start, start + end - first))
        return Records.joined(runs)

    def streamed(self) -> StreamedBatch:
        sizes = {name: len(self.arrays[name]) for name in KNOWN_ARRAYS if name in self.arrays}
        return StreamedBatch(self.meta, sizes, lambda name: [self.arrays[name]])

    def to_bytes(self) -> bytes:
        return b"".join(self.streamed().chunks(self.batch_id))

    @classmethod
    def from_bytes(cls, data: bytes | memoryview, expect_digest: str | None = None) -> SealedBatch:
        """The arrays are views of a memoryview, and copies of bytes. Raises BatchCorrupt."""
        if expect_digest is not None and digest(data) != expect_digest:
            raise BatchCorrupt(f"its digest is {digest(data)}, expected {expect_digest}")
        try:
            body = 8 + int.from_bytes(data[:8], "little")
            header = json.loads(bytes(data[8:body]))
            head = json.loads(header.pop("__metadata__")["batch"])
            dtypes = {name: entry["dtype"] for name, entry in header.items()}
            if head["format"] != BATCH_FORMAT or dtypes != {
                k: _DTYPES[t] for k, t in KNOWN_ARRAYS.items() if k in ARRAYS or k in dtypes
            }:
                raise BatchCorrupt(f"the sealed batch has an unknown format ({head['format']})")
            arrays = {
                name: np.frombuffer(
                    data, KNOWN_ARRAYS[name], at["shape"][0], body + at["data_offsets"][0]
                )
                for name, at in header.items()
            }
        except (ValueError, LookupError, TypeError, AttributeError) as e:
            raise BatchCorrupt(f"not a sealed batch: {e}") from e
        if not isinstance(data, memoryview):
            arrays = {name: array.copy() for name, array in arrays.items()}
        return cls(head["batch_id"], arrays, head["meta"])


@dataclass(frozen=True)
class ArrayInFile:
    """Reads a slice when it is asked for. A memory map would crash the process if storage fails."""

    file: BinaryIO
    dtype: np.dtype
    offset: int
    size: int

    def __getitem__(self, part: slice) -> np.ndarray:
        start, end, _ = part.indices(self.size)
        self.file.seek(self.offset + start * self.dtype.itemsize)
        return np.frombuffer(self.file.read((end - start) * self.dtype.itemsize), self.dtype)


def arrays_in_file(file: BinaryIO) -> dict[str, ArrayInFile]:
    """The arrays of a sealed batch whose file is verified."""
    header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
    body = file.tell()
    return {
        name: ArrayInFile(
            file, np.dtype(KNOWN_ARRAYS[name]), body + at["data_offsets"][0], *at["shape"]
        )
        for name, at in header.items()
        if name in KNOWN_ARRAYS
    }


@dataclass(frozen=True)
class StreamedBatch:
    """A batch that need not be in memory at once. `parts(name)` yields an array in parts,
    which have `sizes[name]` elements in all."""

    meta: dict[str, Any]
    sizes: dict[str, int]
    parts: Callable[[str], Iterable[np.ndarray]]

    def chunks(self, batch_id: int) -> Iterator[bytes | memoryview]:
        """Exactly the bytes that the safetensors library would write: stored digests cover them."""
        head = {"format": BATCH_FORMAT, "batch_id": batch_id, "meta": self.meta}
        header: dict[str, Any] = {"__metadata__": {"batch": json.dumps(head, sort_keys=True)}}
        names = [k for dtype in _DTYPES for k in sorted(self.sizes) if KNOWN_ARRAYS[k] is dtype]
        end = 0
        for name in names:
            dtype, size = KNOWN_ARRAYS[name], self.sizes[name]
            start, end = end, end + size * np.dtype(dtype).itemsize
            header[name] = {"dtype": _DTYPES[dtype], "shape": [size], "data_offsets": [start, end]}
        text = json.dumps(header, separators=(",", ":")).encode()
        text += b" " * (-len(text) % 8)
        yield len(text).to_bytes(8, "little") + text
        for name in names:
            for part in self.parts(name):
                yield np.ascontiguousarray(part, KNOWN_ARRAYS[name]).data


def digest(data: bytes | memoryview) -> str:
    """Content digest of a sealed batch."""
    return hashlib.sha256(data).hexdigest()


GENESIS = "genesis"  # the history id before the first commit
INITIAL = Version(0, GENESIS)


def next_token(token: str, batch_digest: str, nonce: int) -> str:
    """The history id after one more commit on top of the history id `token`.

    `nonce` is the all-reduced sum of the participants' random integers. It tells apart two quorums
    that train the same batch on the same weights.
    """
    return hashlib.sha256(f"{token}|{batch_digest}|{nonce}".encode()).hexdigest()[:32]


@dataclass(frozen=True)
class Member:
    """One replica group's process, as the ledger knows it."""

    replica_id: int
    uuid: str  # new for each incarnation
    pid: int
    start_time: float
    host: str
    epoch: str = ""  # on a node of a cluster (base/liveness/epochs.py)


class Share(NamedTuple):
    """The part of a step's batch that one replica group trained."""

    group: str  # the trainer's name, "trainer-1"
    samples: int
    tokens: int


@dataclass(frozen=True)
class CommitRecord:
    """One committed step, counted from 1. `prev_token` and `token` are the history ids before and
    after it."""

    step: int
    batch_id: int
    digest: str
    prev_token: str
    token: str
    participants: int
    quorum_id: int
    shares: tuple[Share, ...] = ()  # in the order of the groups' ranks in the quorum

    @property
    def version(self) -> Version:
        return Version(self.step, self.token)

    @property
    def parent(self) -> Version:
        return Version(self.step - 1, self.prev_token)

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> CommitRecord:
        return msgspec.convert(data, cls)


class Decision(StrEnum):
    """The ledger's answer to `begin`."""

    GO = "go"  # train the named batch
    WAIT = "wait"  # a live group is ahead, or the batch is not sealed: join the next quorum
    HEAL = "heal"  # the caller is on another history: set torchft's step to 0 and retry
    RESTORE = "restore"  # load the named checkpoint (or the initial weights) and retry
    STOP = "stop"  # the run is over or cannot continue
