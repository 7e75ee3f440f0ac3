"""The tokens that an engine could have sampled in the place of each token: its *choices*.

A row begins with the sampled token, and goes on with up to `WIDTH` choices, among which that token
may appear again. Each has its log-prob under the distribution that was sampled, after temperature
and truncation. A large set is thinned (models/platform/sglang_choices.py).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from torchtitan_rl_ft.models.platform.sglang_choices import ENTRY, LIKELIEST, WIDTH
from torchtitan_rl_ft.models.token_records.kind import RecordKind
from torchtitan_rl_ft.models.token_records.rows import Records


class ChoicesKind(RecordKind, frozen=True):
    most: ClassVar[int]
    """The greatest number of choices in a row."""

    @property
    def dtype(self) -> np.dtype:
        return ENTRY

    @property
    def bytes_per_token(self) -> int:
        return (1 + self.most) * ENTRY.itemsize

    def request_fields(self, first_input: int | None) -> dict[str, Any]:
        return {"return_sampling_mask": True}

    def parse(self, meta: Mapping[str, Any], ids: Sequence[int]) -> Records:
        sampled = np.empty(len(ids), ENTRY)
        sampled["id"] = ids
        logprobs = meta["output_token_sampling_logprobs"]
        rows = list(map(_row_bytes, meta["output_sampling_mask_logprobs"]))
        if (meta.get("finish_reason") or {}).get("type") == "abort":  # it may repeat the last token
            logprobs, rows = logprobs[: len(ids)], rows[: len(ids)]
        if not len(logprobs) == len(rows) == len(ids):
            raise ValueError(f"{len(ids)} tokens have {len(rows)} sets of choices")
        sampled["logprob"] = logprobs  # SGLang sends NaN as null, which becomes NaN again
        size, firsts = ENTRY.itemsize, sampled.tobytes()
        if not all(0 < len(row) <= WIDTH * size and len(row) % size == 0 for row in rows):
            raise ValueError(f"a token must have between 1 and {WIDTH} choices")
        kept = self.most * size  # the most likely choices come first
        rows = [firsts[i * size : (i + 1) * size] + row[:kept] for i, row in enumerate(rows)]
        values = np.frombuffer(b"".join(rows), ENTRY)
        if not np.isfinite(values["logprob"]).all():
            raise ValueError("the log-prob of a choice is not finite")
        return Records.ragged([len(row) // size for row in rows], values)


class TruncatedSet(ChoicesKind, frozen=True):
    """The tokens that `top_p` and `top_k` left."""

    name: ClassVar[str] = "truncated_set"
    most: ClassVar[int] = WIDTH


class LikeliestTokens(ChoicesKind, frozen=True):
    """The most likely tokens of a distribution that is not truncated, for score centering."""

    name: ClassVar[str] = "likeliest_tokens"
    most: ClassVar[int] = LIKELIEST


def _row_bytes(row: bytes | list[tuple[float, int]]) -> bytes:
    """The job's own engines send bytes, and a stock SGLang sends pairs."""
    return row if isinstance(row, bytes) else np.array(row, ENTRY).tobytes()
