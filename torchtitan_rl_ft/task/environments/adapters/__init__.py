"""Puts other libraries' environments on our protocol (docs/reference/environment-adapters.md).

An adapter has `load(name, options)`. It imports the library, raises ConfigError, and returns a
function that makes an instance in a worker. To add one, write `NAME.py` here, and list NAME in
`config/derived/plugin_spec.py`, so that `environment.factory = "NAME:..."` selects it.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from typing import Any

from torchtitan_rl_ft.task.environments.protocol import Environment
from torchtitan_rl_ft.task.plugins import kept_code


def load(
    adapter: str,
    name: str,
    options: dict[str, Any],
    tools: list[str],
    max_turns: int,
    restarted: bool,
) -> Callable[[], Environment]:
    """`adapter` is `EnvironmentSection.adapter`. Raises ConfigError."""
    kept_code.use()
    os.environ.setdefault("OPENAI_AGENTS_DISABLE_TRACING", "1")  # it would upload every episode
    if adapter not in ("trl", "agent"):  # a module may have these names
        name = name.removeprefix(f"{adapter}:")
    extra = {"trl": [tools], "skyrl": [max_turns], "openenv": [restarted]}.get(adapter, [])
    return importlib.import_module(f"{__name__}.{adapter}").load(name, options, *extra)
