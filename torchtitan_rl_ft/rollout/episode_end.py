"""The last record of an episode. The mirror reads and writes it without the code that plays one."""

from __future__ import annotations

import contextlib

import msgspec
from msgspec import Struct

from torchtitan_rl_ft.journal.samples import encode
from torchtitan_rl_ft.rollout.transcript import Outcome
from torchtitan_rl_ft.task.rewards.scores import Score


class End(Struct, tag=True):
    outcome: Outcome
    error: str = ""
    took_s: float = 0.0
    reward: float | None = None
    scores: dict[str, Score] = {}
    """Of the rewards that ran beside the environment, by spec."""

    extras: dict[str, float] = {}
    """The figures that came with `reward`."""


def abandoning(last_record: bytes) -> bytes | None:
    """The record that ends an episode whose snapshot a download drops. None if it has ended."""
    with contextlib.suppress(msgspec.DecodeError):  # another kind of record
        msgspec.json.decode(last_record, type=End)
        return None
    return encode(End("abandoned", "its snapshot was not taken from the mirror"))
