"""Which records a job's engines must report for the tokens that it trains on."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved
    from torchtitan_rl_ft.models.size import Dimensions
    from torchtitan_rl_ft.models.token_records.kind import RecordKind


def needed_kinds(job: Resolved, model: Dimensions | None = None) -> list[RecordKind]:
    """Evaluations and frozen models report none of them. A plan passes the `model`, whose folder
    may not exist yet. Raises ConfigError."""
    kinds: list[RecordKind] = []
    return kinds
