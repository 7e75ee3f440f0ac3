"""Raises the default of `rollout.max_prompt_tokens` where an image would not fit."""

from __future__ import annotations

import contextlib
import tempfile
from pathlib import Path

from torchtitan_rl_ft.config.derived.model_folder import preview_folder
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.images.marks import MARK, Mark
from torchtitan_rl_ft.models.vision import is_text_model
from torchtitan_rl_ft.preflight import checks
from torchtitan_rl_ft.preflight.rules.job import CheckedJob, Machine
from torchtitan_rl_ft.run_folder import job_inputs

KEY = "rollout.max_prompt_tokens"


def with_room_for_an_image(job: Resolved, *, joins: bool) -> Resolved:
    """A job that resumes a run, or `joins` its running roles, keeps the run's limit. So does
    an evaluation that reads a run's inputs."""
    if job.origins[KEY].source is not Source.DATA_DEFAULT or job_inputs():
        return job
    with contextlib.suppress(ConfigError):  # later checks report what cannot be read
        if joins or holds_run(job):
            earlier = Resolved.read(job.run_folder.path, only_to_look=True)
            if earlier.origins[KEY].source is Source.CHOSEN:
                return job.with_prompt_limit(earlier.get(KEY), earlier.origins[KEY].detail)
        elif tokens := _needed_for_an_image(job):
            why = f"the default, and room for an image of {tokens} tokens"
            raised = job.with_prompt_limit(job.get(KEY) + tokens, why)
            before, after = (checks.all_problems(CheckedJob(j, Machine())) for j in (job, raised))
            if len(after) <= len(before):  # another key may rule out longer samples
                return raised
    return job


def _needed_for_an_image(job: Resolved) -> int:
    """The tokens of the largest image, or 0 if it fits beside the longest measured text."""
    if not job.get("model.hf_assets_path"):
        return 0
    with tempfile.TemporaryDirectory() as scratch:
        model = preview_folder(job, Path(scratch))
        if not model.exists() or is_text_model(model):
            return 0
    from torchtitan_rl_ft.preflight.inputs import opened  # slow to import
    from torchtitan_rl_ft.rollout.input_checks import MEASURED_ROWS

    with opened(job) as inputs:
        data, codec = inputs.dataset, inputs.codec
        if not (data and data.image_count and (vision := codec.vision)):
            return 0
        marks = (Mark("", *size) for size in data.image_sizes())
        image = max(vision.tokens(mark, codec.max_image_pixels).length for mark in marks)
        around = vision.before + vision.after
        texts = (MARK.sub(around, prompt.text) for prompt in inputs.prompts(MEASURED_ROWS))
        longest = max(image + max(len(codec.encode(text)) for text in texts), *inputs.lengths)
    return image if longest > job.get(KEY) else 0
