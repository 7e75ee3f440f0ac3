"""The records of one sample's tokens while it grows, and their bytes in messages and files."""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Annotated

import msgspec
import numpy as np

from torchtitan_rl_ft.models.token_records.kind import RecordKind
from torchtitan_rl_ft.models.token_records.rows import LENGTH, Records

ALIGNMENT = 8

_Count = Annotated[int, msgspec.Meta(ge=0)]
_decode_header = msgspec.json.Decoder(dict[str, tuple[int, _Count, _Count, str]]).decode


@dataclass(slots=True)
class Track:
    """The records of one kind for the tokens from `start` up to `end`. It keeps them in the pieces
    in which they arrived, so that growing copies nothing."""

    start: int
    end: int
    pieces: list[Records] = field(default_factory=list)

    @classmethod
    def of(cls, records: Records, start: int = 0) -> Track:
        return cls(start, start + len(records), [records])

    def cut(self, end: int) -> None:
        """Remove the records from `end` on. At least one must stay."""
        while self.end > end:
            last = self.pieces.pop()
            self.end -= len(last)
            if self.end < end:
                self.pieces.append(last.between(0, end - self.end))
                self.end = end

    def since(self, start: int) -> Track:
        """The records from `start` on."""
        tail = Track(self.end, self.end)
        for piece in reversed(self.pieces):
            wanted = tail.start - start
            if wanted <= 0:
                break
            if wanted < len(piece):
                piece = piece.between(len(piece) - wanted, len(piece))
            tail.pieces.append(piece)
            tail.start -= len(piece)
        tail.pieces.reverse()
        return tail

    def joined(self) -> Records:
        return Records.joined(self.pieces)


class SampleRecords:
    """A track for each `RecordKind.key`. The sample's first output token has the position 0, so the
    tokens of its input have negative ones.

    A track has no gaps, and may cover only a part of the sample. `missing` tells whether it is
    whole, and is asked before a sample is continued or stored.
    """

    __slots__ = ("tracks",)  # msgspec would encode a dataclass without calling `tobytes`

    def __init__(self, tracks: dict[str, Track] | None = None) -> None:
        self.tracks = tracks or {}

    def __bool__(self) -> bool:
        return bool(self.tracks)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SampleRecords) and self.tobytes() == other.tobytes()

    @property
    def nbytes(self) -> int:
        return sum(piece.nbytes for track in self.tracks.values() for piece in track.pieces)

    def extend(self, more: SampleRecords, shift: int = 0) -> None:
        """Append `more`, whose position 0 is `shift` here. A track that does not continue this
        sample's replaces it, so that no record ever stands at another token's position."""
        for key, track in more.tracks.items():
            start, own = track.start + shift, self.tracks.get(key)
            if own is None or own.end != start:
                own = self.tracks[key] = Track(start, start)
            own.pieces += track.pieces
            own.end = track.end + shift

    def add_reply(self, reply: SampleRecords, start: int, observed: int) -> None:
        """Append a reply that begins at `start`, after an observation of `observed` tokens. Those
        get empty records, unless the reply brings theirs."""
        for key, track in reply.tracks.items():
            own = self.tracks.get(key)
            if own is not None and track.start == 0 and own.end == start - observed:
                own.pieces.append(Records.blank(observed, own.pieces[0].values.dtype))
                own.end = start
        self.extend(reply, start)

    def cut(self, tokens: int) -> None:
        """Keep the records of the first `tokens` output tokens. Those of the input come and go with
        the first output token."""
        self.tracks = {key: t for key, t in self.tracks.items() if max(t.start, 0) < tokens}
        for track in self.tracks.values():
            track.cut(tokens)

    def since(self, tokens: int) -> SampleRecords:
        """Return what `cut(tokens)` would remove."""
        tails = {key: t.since(tokens or t.start) for key, t in self.tracks.items()}
        return SampleRecords({key: tail for key, tail in tails.items() if tail.pieces})

    def missing(self, kinds: Iterable[RecordKind], inputs: int, outputs: int) -> str:
        """Return the name of a kind that does not cover exactly the `outputs` tokens and, if it
        covers the input, the last `inputs` tokens of that. Return "" if there is none."""
        for kind in kinds if outputs else ():
            track = self.tracks.get(kind.key)
            start = -inputs if kind.covers_input else 0
            if track is None or (track.start, track.end) != (start, outputs):
                return kind.name
        return ""

    def buffers(self) -> Iterator[bytes | memoryview]:
        """Yield the bytes of `tobytes` in parts, which are views of the arrays.

        They are the length of a JSON header, the header, and each track's lengths and values. The
        header gives a track's start, its numbers of tokens and of values, and their NumPy type.
        """
        tracks = dict(sorted(self.tracks.items()))
        header = {}
        for key, track in tracks.items():
            values = sum(len(piece.values) for piece in track.pieces)
            dtype = _type_text(track.pieces[0].values.dtype)
            header[key] = track.start, track.end - track.start, values, dtype
        text = msgspec.json.encode(header)
        text += b" " * (-len(text) % ALIGNMENT)
        yield len(text).to_bytes(ALIGNMENT, "little") + text
        for track in tracks.values():
            for arrays in ([p.lengths for p in track.pieces], [p.values for p in track.pieces]):
                yield from (array.view(np.uint8).data for array in arrays)
                yield bytes(-sum(array.nbytes for array in arrays) % ALIGNMENT)

    def tobytes(self) -> bytes:
        return b"".join(self.buffers())

    def blocks(self, size: int) -> Iterator[bytes]:
        """Yield the bytes of `tobytes` in parts of about `size`. Those reuse their memory, whereas
        the page faults of one large copy take longer than writing it to a file."""
        parts, held = [], 0
        for part in self.buffers():
            parts.append(part)
            held += len(part)
            if held >= size:
                yield b"".join(parts)
                parts, held = [], 0
        yield b"".join(parts)

    @classmethod
    def frombytes(cls, data: bytes | memoryview) -> SampleRecords:
        """The arrays are views of `data`. Raises ValueError."""
        at = ALIGNMENT + int.from_bytes(data[:ALIGNMENT], "little")
        tracks = {}
        for key, (start, tokens, values, dtype) in _decode_header(data[ALIGNMENT:at]).items():
            arrays = []
            for item, count in ((LENGTH, tokens), (_type_of(dtype), values)):
                arrays.append(np.frombuffer(data, item, count, at))
                at += arrays[-1].nbytes + -arrays[-1].nbytes % ALIGNMENT
            tracks[key] = Track.of(Records.ragged(*arrays), start)
        return cls(tracks)


@functools.lru_cache
def _type_text(dtype: np.dtype) -> str:
    return repr(np.lib.format.dtype_to_descr(dtype))


@functools.lru_cache
def _type_of(text: str) -> np.dtype:
    try:
        return np.lib.format.descr_to_dtype(ast.literal_eval(text))
    except (SyntaxError, TypeError) as e:
        raise ValueError(f"{text!r:.100} is no type of an array") from e
