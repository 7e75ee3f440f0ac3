"""The plug-in protocols at their public import path."""

from torchtitan_rl_ft.plugins.protocols import (
    DataSource,
    GroupFilter,
    HeldOutSource,
    PluginContext,
    Prompt,
    Response,
    Reward,
)

__all__ = [
    "DataSource",
    "GroupFilter",
    "HeldOutSource",
    "PluginContext",
    "Prompt",
    "Response",
    "Reward",
]
