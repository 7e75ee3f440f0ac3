"""The kinds of records, and their form in a request to serving."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from torchtitan_rl_ft.models.token_records.choices import LikeliestTokens, TruncatedSet
from torchtitan_rl_ft.models.token_records.kind import RecordKind
from torchtitan_rl_ft.models.token_records.routes import EngineRoutes

KINDS: list[type[RecordKind]] = [EngineRoutes, TruncatedSet, LikeliestTokens]


def to_json(kinds: Iterable[RecordKind]) -> dict[str, dict[str, Any]]:
    """The parameters of each kind, by its name."""
    return {kind.name: msgspec.structs.asdict(kind) for kind in kinds}


def from_json(parameters: Mapping[str, Mapping[str, Any]]) -> list[RecordKind]:
    """Raises ValueError."""
    known = {kind.name: kind for kind in KINDS}
    for name in parameters.keys() - known.keys():
        raise ValueError(f"{name!r} is no kind of record; there are {sorted(known)}")
    return [msgspec.convert(own, known[name]) for name, own in parameters.items()]
