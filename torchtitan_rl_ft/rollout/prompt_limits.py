"""The limits on a prompt that rollout applies as it draws it."""

from __future__ import annotations

from collections.abc import Iterable

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import Prompt, describe_prompt

TOO_LONG_REMEDY = (
    "raise rollout.max_prompt_tokens, or set rollout.drop_long_prompts = true to leave such "
    "prompts out"
)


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
