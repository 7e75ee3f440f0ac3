"""Refuses what does not work with images in prompts."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.derived.groups import engine_groups, teacher_group
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import Prompt, describe_prompt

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


def require_image_support(job: Resolved) -> None:
    """For a job whose data has images. Raises ConfigError."""
    if found := dict.fromkeys(_unsupported(job)):
        raise ConfigError(
            f"the data has images, which do not work with {what}: remove {setting}, or leave the "
            "images out with data.ignore_columns"
            for what, setting in found
        )


def _unsupported(job: Resolved) -> Iterator[tuple[str, str]]:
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
        elif given := SGLangArguments.if_readable([*rollout.engine_args, *group.engine_args]):
            names = [name for name in _ENGINE_OPTIONS if given.value(name) is not None]
            names += [n for n, good in _ONLY_VALUES.items() if given.value(n) not in (None, *good)]
            yield from ((f"SGLang's {name}", "it from engine_args") for name in names)


def require_text(prompts: Iterable[Prompt], codec: Codec) -> None:
    """For the prompts of a plug-in, whose images no job has stored. Raises ConfigError."""
    for prompt in prompts:
        messages = prompt.raw if isinstance(prompt.raw, list) else ()
        lists = [
            m["content"] for m in messages if isinstance(m, dict) and type(m.get("content")) is list
        ]
        kinds = [part.get("type") for parts in lists for part in parts if isinstance(part, dict)]
        if "image" in kinds or "image_url" in kinds or codec.images(prompt.text):
            raise ConfigError(
                f"rl.data_source: {describe_prompt(prompt)} has an image, and a plug-in can give "
                "only text: save the rows with their images, and set data.path"
            )
