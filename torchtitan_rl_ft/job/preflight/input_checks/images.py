"""Checks a job whose prompts have images, and refuses what does not work with them."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.derived.groups import engine_groups, teacher_group
from torchtitan_rl_ft.config.derived.model_folder import source_folder
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal, warning
from torchtitan_rl_ft.job.preflight.input_checks.opened import PIXELS, Inputs
from torchtitan_rl_ft.models.images.marks import Mark
from torchtitan_rl_ft.rollout.prompt_limits import require_text

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

_ENGINE_OPTIONS = (
    "--cuda-graph-config",
    "--encoder-only",
    "--language-model-only",
    "--language-only",
    "--limit-mm-data-per-request",
    "--mm-process-config",
    "--rl-on-policy-target",
)
_ONLY_VALUES = {
    "--cuda-graph-backend-prefill": ("disabled",),  # a forced graph may drop the features
    "--model-impl": ("auto", "sglang"),
}


def unsupported(inputs: Inputs) -> Iterator[Finding]:
    """Refuse the features that do not work with images, and images from a plug-in source."""
    found = dict.fromkeys(_unsupported(inputs.resolved)) if inputs.has_images else {}
    for what, setting in found:
        yield refusal(
            f"the data has images, which do not work with {what}: remove {setting}, or leave the "
            "images out with data.ignore_columns"
        )
    require_text(inputs.drawn, inputs.codec)


def _unsupported(job: Resolved) -> Iterator[tuple[str, str]]:
    """Yield each feature of the job that does not work with images, and the setting that turns it
    on."""
    config, rollout = job.sections, job.sections.rollout
    degree = "parallelism.context_parallel_degree"
    for what, key, used in (
        (
            "tools, environments or agents",
            config.environment.key or "data.sets",
            config.environments,
        ),
        ("a teacher", "rl.teacher", config.rl.teacher),
        ("external engines", "rollout.external_urls", rollout.external_urls),
        ("context parallelism", degree, job.get(degree) > 1),
    ):
        if used:
            yield what, job.where(key)
    for group in engine_groups(rollout):
        if group.role != "regular":
            if group != teacher_group(config):
                what = "a judge" if group.role == "frozen" else "prefill and decode engines"
                yield what, f"the group {group.name!r} from rollout.groups"
            continue
        given = SGLangArguments.if_readable([*rollout.engine_args, *group.engine_args])
        if given:
            names = [name for name in _ENGINE_OPTIONS if given.value(name) is not None]
            names += [n for n, good in _ONLY_VALUES.items() if given.value(n) not in (None, *good)]
            yield from ((f"SGLang's {name}", "it from engine_args") for name in names)


def other_tower(inputs: Inputs) -> Iterator[Finding]:
    """Refuse initial weights whose vision tower differs from the base model's, and warn if that is
    unknown.

    The tower is always that of `model.hf_assets_path`, whatever weights the run starts from.
    """
    job, key = inputs.resolved, "checkpoint.initial_load_path"
    if not (inputs.has_images and job.get(key)):
        return
    unloaded = f"{job.where(key)} loads no vision tower"
    remedy = "name it in model.hf_assets_path instead"
    same = None
    if job.get("checkpoint.initial_load_in_hf"):
        from torchtitan_rl_ft.weights.carried import carry_the_same  # imports torch

        same = carry_the_same(job.get(key), source_folder(job))
    if same is False and not inputs.run_has(key):
        yield refusal(f"{unloaded}, but its tower differs from the base model's; {remedy}")
    elif not same:
        yield warning(f"{unloaded}; if its tower differs from the base model's, {remedy}")


def unused_pixel_limit(inputs: Inputs) -> Iterator[Finding]:
    """Warn if `data.max_image_pixels` is set and has no effect."""
    if not inputs.resolved.is_set(PIXELS):
        return
    unused = f"{inputs.resolved.where(PIXELS)} has no effect"
    if not inputs.has_images:
        yield warning(f"{unused}: the data has no images")
        return
    vision = inputs.codec.vision
    if vision and vision.max_pixels < inputs.resolved.get(PIXELS):
        yield warning(f"{unused}: the model takes at most {vision.max_pixels} pixels of an image")


def shrunk_images(inputs: Inputs) -> Iterator[Finding]:
    """Warn if images are shrunk, where the model's own processor would show it more."""
    vision = inputs.codec.vision if inputs.has_images else None
    if not (vision and inputs.dataset):
        return
    limit = inputs.codec.max_image_pixels
    width, height = max(inputs.dataset.image_sizes(), key=math.prod)
    if width * height > vision.areas(limit)[1] and (vision.square or limit < vision.max_pixels):
        seen = vision.seen_size(Mark("", width, height), limit)
        cause = inputs.resolved.where(PIXELS) if limit < vision.max_pixels else "one tile each"
        yield warning(
            f"images are shrunk to {cause}: the model sees {width}x{height} as "
            f"{seen[0]}x{seen[1]}. A reward that compares pixel coordinates must scale them "
            "by seen_sizes (docs/reference/images.md#rewards)"
        )
