"""Raises an unset `rollout.max_prompt_tokens` to the longest prompt of the data.

This precedes the layout and the memory plan, which depend on the limit.
"""

from __future__ import annotations

import contextlib
import sys

from torchtitan_rl_ft.base.run_folder import job_inputs
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.titan_markers import LENGTH_MULTIPLE
from torchtitan_rl_ft.job.preflight import key_rules
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config
from torchtitan_rl_ft.models.served_model import context_length

KEY = "rollout.max_prompt_tokens"

MARGIN = 1.25
"""The room for longer prompts, if only the likely ones were measured."""


def with_room_for_prompts(job: Resolved, *, joins: bool) -> Resolved:
    """Return the job with a limit that holds its prompts, unless the user has set one.

    A job that `joins` running roles keeps their limit, and so does an evaluation that reads a run's
    inputs. A resume raises the run's limit only if it would otherwise be refused.
    """
    if not job.sections.data.has_rows or job.is_own(KEY) or job_inputs():
        return job
    with contextlib.suppress(ConfigError):  # later checks report what cannot be read
        if joins or holds_run(job):
            earlier = Resolved.read(job.run_folder.path, only_to_look=True)
            if earlier.origins[KEY].source is Source.CHOSEN:
                job = job.with_prompt_limit(earlier.get(KEY), earlier.origins[KEY].detail)
            if joins or job.sections.rollout.drop_long_prompts:
                return job
        tokens = _needed(job)
        if tokens > job.get(KEY):
            raised = job.with_prompt_limit(tokens, "room for the longest prompt that fits")
            before, after = key_rules.problems(job), key_rules.problems(raised)
            if len(after) <= len(before):  # another key may rule out longer samples
                return raised
    return job


def _needed(job: Resolved) -> int:
    """The limit that admits every prompt which fits the model beside a response, or 0."""
    from torchtitan_rl_ft.job.preflight.inputs import opened  # slow to import

    rollout = job.sections.rollout
    # What an environment adds to a prompt, such as its tools, is not known before it runs.
    added = rollout.max_prompt_tokens // 2 if job.sections.environments else 0
    room = job.with_prompt_limit(sys.maxsize // 2, "").get(KEY)
    if room == rollout.max_prompt_tokens or (added and job.origins[KEY].source is Source.CHOSEN):
        return 0
    if not key_rules.can_open_inputs(job):  # a later check says why
        return 0
    with opened(job, may_be_missing=True) as inputs:
        if inputs.stand_in:
            return 0
        with contextlib.suppress(ModelConfigError):  # that of a hub model is known only now
            context = context_length(read_hf_config(inputs.context.model_path))
            response = rollout.longest_sample - rollout.max_prompt_tokens
            room = min(room, context - context % LENGTH_MULTIPLE - response)
        found = inputs.survey_above(rollout.max_prompt_tokens - added)
        lengths = [length for length, _ in found.long]
        lengths += (n for each in inputs.held_out_lengths.values() for n in each)
    longest = max((n for n in lengths if n <= room), default=0)
    if longest + added <= rollout.max_prompt_tokens:
        return 0
    return min(room, int(longest * (1 if found.complete else MARGIN)) + added)
