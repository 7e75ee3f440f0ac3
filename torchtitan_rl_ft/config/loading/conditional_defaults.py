"""Selects the defaults of a job with a pretrained model, `data.path` or an environment."""

from __future__ import annotations

import os
from collections.abc import Iterable

from torchtitan_rl_ft.config.job_view import JobView
from torchtitan_rl_ft.config.markers import Case, Default
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.models.hub import is_hub_name


def cases_of(job: JobView) -> list[Case]:
    """On a host with neither GPUs nor the model, a model's path does not make a job real-sized."""
    data, environment = job.sections.data.has_rows, job.sections.environment
    model, own_task = job.sections.model.hf_assets_path, data or environment.key
    real_size = own_task or (model and (is_hub_name(model) or os.path.isdir(model) or job.on_gpus))
    applies = {
        Case.REAL_SIZE: real_size,
        Case.OWN_TASK: own_task,
        Case.DATA: data,
        Case.TINY_DATA: data and not model,
        Case.EPISODES: job.sections.environments,
        Case.TINY_EPISODES: job.sections.environments and not model,
        Case.ENVIRONMENT_TASK: environment.sets_task,
    }
    return [case for case in Case if applies[case]]


def source_of(cases: list[Case]) -> Source:
    """All conditional defaults of one job have the same origin."""
    if Case.EPISODES in cases:
        return Source.ENVIRONMENT_DEFAULT
    return Source.DATA_DEFAULT if Case.DATA in cases else Source.MODEL_DEFAULT


def defaults_in(cases: Iterable[Case]) -> dict[str, Default]:
    """By "section.key". A later case wins."""
    declared = load_schema().markers(Default)
    return {key.path: rule for case in cases for key, rule in declared if rule.case is case}
