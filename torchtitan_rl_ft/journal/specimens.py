"""What trainers and rollout exchange to find a wrong engine (rollout/wrong_engines/).

A *gap* is the absolute difference between an engine's log-prob of a token and a trainer's. Tokens
are *fresh* if they were sampled from the weights that the trainers hold, so that only rounding
explains their gap. A *source* names one incarnation of an engine, as in `Sample.sources`.
"""

from __future__ import annotations

import math

from msgspec import Struct

from torchtitan_rl_ft.base.liveness.thresholds import ENOUGH_TOKENS

UNKNOWN = ""
"""The source of the tokens that a sample had when rollout or serving was restarted."""


def allowed_gap(limit: float, tokens: float) -> float:
    """`limit` holds for the mean of many tokens. That of a few scatters more."""
    return limit * math.sqrt(max(1.0, ENOUGH_TOKENS / max(1.0, tokens)))


def engine_names(source: str) -> list[str]:
    """A prefill/decode pair has two."""
    return [part.partition("@")[0] for part in source.split("+") if part]


class Span(Struct, frozen=True, array_like=True):
    """Consecutive tokens from one source. Positions count from the start of the prompt."""

    group_id: int
    sample: int  # the index of its sequence in its group
    start: int
    end: int
    source: str
    version: int  # the oldest in its reply, because an engine may keep its cache over an install


class Origins(Struct, frozen=True):
    """Where the tokens of a batch come from. It is no part of the batch or its digest."""

    spans: list[Span] = []
    fresh_versions: list[int] = []
    excused_gap: float | None = None
    """Trainers suspect an engine only for larger gaps, or for none."""

    must_agree: bool = False
    """Whether trainers refuse the batch if the mean gap of its fresh tokens exceeds the limit,
    whichever side is wrong."""

    may_refuse: bool = False
    """Otherwise, whether they refuse it if the mean gap of all its tokens is gross."""


class Specimen(Struct, frozen=True):
    """Tokens for a trainer to score. `logprobs` are the source's, for the last of them."""

    source: str
    tokens: list[int]
    logprobs: list[float]
    temperature: float
    version: int = 0
    fresh: bool = True


class Question(Struct, frozen=True):
    id: str
    specimens: list[Specimen]


class Scores(Struct, frozen=True):
    """One trainer group's answer to a `Question`."""

    gaps: list[list[float]]
    """By specimen and token. Empty for a specimen that is too long, or got no finite score."""

    limit: float
    """The mean gap that rounding explains."""
