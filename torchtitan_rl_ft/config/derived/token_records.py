"""Which records a job's engines must report for the tokens that it trains on."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.derived.choices import choices_kind
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.routes import uses_engine_routes
from torchtitan_rl_ft.models.size import read_dimensions
from torchtitan_rl_ft.models.token_records.routes import EngineRoutes

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved
    from torchtitan_rl_ft.models.size import Dimensions
    from torchtitan_rl_ft.models.token_records.kind import RecordKind


def needed_kinds(job: Resolved, model: Dimensions | None = None) -> list[RecordKind]:
    """Evaluations and frozen models report none of them. A plan passes the `model`, whose folder
    may not exist yet. Raises ConfigError."""
    kinds: list[RecordKind] = []
    model = model or read_dimensions(model_folder(job))
    if model and model.experts and uses_engine_routes(job.sections, model.experts):
        kinds.append(EngineRoutes.of(model.layers, model.experts))
    choices = choices_kind(job.sections.rl, job.sections.rollout)
    if choices is not None:
        kinds.append(choices)
    return kinds
