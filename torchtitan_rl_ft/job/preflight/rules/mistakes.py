"""Values with which a job would run, but not learn what the user has asked for."""

from __future__ import annotations

import re
from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.job.preflight.findings import Finding, mistake
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

WIDE_CLIP = 0.05


def no_gradient(job: CheckedJob) -> Iterator[Finding]:
    """Find sampling with which all samples of a prompt get the same advantage."""
    rl, rollout = job.resolved.sections.rl, job.resolved.sections.rollout
    other_terms = rl.teacher or rl.advantage_function or rl.loss_function
    if other_terms or not rl.check_reward or debug_mode(rollout) is not DebugMode.NONE:
        return
    end = (
        "so every advantage is 0 and the model learns nothing; change that, or run it all the same "
        "with rl.check_reward = false"
    )
    if rl.samples_per_prompt == 1:
        yield job.mistake(f"a prompt has only one sample, {end}", "rl.samples_per_prompt")
    elif rollout.temperature == 0 or rollout.top_k == 1:
        key = "rollout.temperature" if rollout.temperature == 0 else "rollout.top_k"
        yield job.mistake(f"greedy samples are all equal, {end}", key)


def seeds(job: CheckedJob) -> Iterator[Finding]:
    """Find a seed that does not seed the job. Jobs that differ only in it would give the same
    model."""
    resolved, model = job.resolved, job.resolved.sections.model
    if resolved.is_set("rl.seed"):
        return
    if resolved.get("debug.seed"):
        yield job.mistake("this seeds neither prompts nor sampling; set rl.seed", "debug.seed")
    seed, path = (resolved.origins[f"model.{key}"] for key in ("init_seed", "hf_assets_path"))
    meant = seed.source in (Source.COMMAND_LINE, path.source)  # or a flag replaced a tiny model
    if model.hf_assets_path and model.init_seed and meant:
        rule = "this seeds only the tiny model's weights; remove it, or set rl.seed"
        yield job.mistake(rule, "model.init_seed")


def narrow_clip(job: CheckedJob) -> Iterator[Finding]:
    """Find a clip range so narrow that the rounding differences between engine and trainer exceed
    it."""
    rl = job.resolved.sections.rl
    if rl.clip_against == "engine" and max(rl.clip_ratio_low, rl.clip_ratio_high) <= WIDE_CLIP:
        yield job.mistake(
            "so narrow a clip drops samples for the engine's rounding noise; widen it, or use "
            '"trainer" and several updates per batch',
            "rl.clip_against",
            "rl.clip_ratio_low",
            "rl.clip_ratio_high",
        )


def initial_weights(job: CheckedJob) -> Iterator[Finding]:
    """Find initial weights in a job without checkpoints, which is what would load them."""
    keys = "checkpoint.initial_load_path", "checkpoint.enable"
    if job.resolved.get(keys[0]) and not job.resolved.get(keys[1]):
        rule = (
            "these weights would not be loaded; enable checkpoints, or name the model in "
            "model.hf_assets_path"
        )
        yield job.mistake(rule, *keys)


def inherited_dtype(job: CheckedJob) -> Iterator[Finding]:
    """Find bfloat16 weights in a job whose LoRA was turned off by a flag. A file for LoRA may store
    the frozen base so."""
    resolved, keys = job.resolved, ("training.dtype", "lora.rank")
    dtype, rank = (resolved.origins[key].source is Source.COMMAND_LINE for key in keys)
    trains_all = rank and not resolved.sections.lora.enabled
    if trains_all and resolved.get(keys[0]) == "bfloat16" and not dtype:
        rule = "bfloat16 weights would lose most updates; add --training.dtype float32"
        yield job.mistake(rule, *keys)


def line_breaks(job: CheckedJob) -> Iterator[Finding]:
    """A template that also has a real line break means what it says, and so does `\\neq`."""
    data = job.resolved.sections.data
    templates = [("data.prompt_template", data.prompt_template)]
    templates += [("data.eval_sets", table.prompt_template) for table in data.eval_sets]
    templates += [("data.sets", table.prompt_template) for table in data.sets]
    for key, text in templates if data.policy.checks_task else ():
        if re.search(r"\\n(?![a-z])", text) and "\n" not in text:
            yield job.mistake(
                r"the model would get \n as two characters; for a line break, use double quotes in "
                "TOML, or $'...' in a shell. If you mean them, give the template a real line break",
                key,
            )


def short_context(job: CheckedJob) -> Iterator[Finding]:
    """Find engines whose context is shorter than the job's longest sample."""
    rollout = job.resolved.sections.rollout
    longest = rollout.max_prompt_tokens + rollout.max_response_tokens
    for group in filter(takes_versions, engine_groups(rollout)):
        arguments = SGLangArguments.if_readable([*rollout.engine_args, *group.engine_args])
        context = arguments.context_length() if arguments else None
        if context is not None and context < longest:
            rule = (
                f"group {group.name} would reject the longest prompts, as its --context-length "
                f"of {context} leaves no room for their responses; raise it to {longest} in "
                "engine_args, or lower these limits"
            )
            limits = "rollout.max_prompt_tokens", "rollout.max_response_tokens"
            keys = (*limits, "rollout.engine_args", "rollout.groups")
            yield mistake(job.describe(rule, *limits), keys)
