"""Recognizes and constructs ms-swift's rewards, whose signature is the same as TRL's."""

from __future__ import annotations

import functools
import inspect
from types import SimpleNamespace
from typing import Any

from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.task.plugins.load_errors import load_error
from torchtitan_rl_ft.task.plugins.protocols import PluginContext

LIMIT = "rollout_max_response_len"
"""The setting that a class gets as `max_completion_length`."""


def derives_from_orm(reward: Any) -> bool:
    """True if the reward's class derives from one of ms-swift's."""
    reward = reward.func if isinstance(reward, functools.partial) else reward
    if inspect.ismethod(reward) and reward.__name__ == "__call__":
        reward = reward.__self__
    bases = (reward if inspect.isclass(reward) else type(reward)).__mro__
    return any(b.__module__.startswith("swift.") and b.__name__.endswith("ORM") for b in bases)


def image_columns(columns: dict[str, Any]) -> dict[str, Any]:
    """ms-swift calls the column `image` `images`, and passes lists of dicts with `bytes` and
    `path`."""

    def as_dict(item: Any) -> Any:
        if isinstance(item, str):
            return {"bytes": None, "path": item}
        return item.as_dict() if hasattr(item, "as_dict") else item

    found = {
        "images": columns.get("images", columns.get("image")),
        "rejected_images": columns.get("rejected_images"),
    }
    return {
        name: list(map(as_dict, value if isinstance(value, list | tuple) else [value]))
        for name, value in found.items()
        if value is not None
    }


def construct(
    reward_class: Any,
    spec: str,
    options: dict[str, Any],
    context: PluginContext,
    job: dict[str, Any],
) -> Any:
    """ms-swift passes its settings as `args`, or in version 3 by name. Those are the reward's own
    `options`, and a few of `job`, which has slime's names. Raises ConfigError."""
    settings = {
        **vars(context),
        "options": PluginSpec.parse(spec).options,
        "model": str(context.model_path),
        "max_completion_length": job.get(LIMIT),
        "num_generations": job.get("n_samples_per_prompt"),
        **options,
    }
    args = SimpleNamespace(**settings)
    offered = settings | {"args": args, "context": args}  # any class may ask for the context
    parameters = inspect.signature(reward_class).parameters.values()
    names = [p.name for p in parameters if p.kind is not p.VAR_POSITIONAL]
    if any(p.kind is p.VAR_KEYWORD for p in parameters):
        names.append("args")
    try:
        return reward_class(**{name: offered[name] for name in names if name in offered})
    except Exception as e:  # the user's code
        raise load_error(
            e,
            f"rl.reward = {spec!r}: {type(e).__name__}: {e}. If it needs a setting of ms-swift, "
            "add that as an option, as in file.py:Class?name=value&other=value",
        ) from e
