"""RL post-training on TorchTitan that does not stop when machines do.

`run` starts a job, and `preview` and `evaluate` try one. The other names here are the types for
your own rewards, prompt sources, losses and environments (docs/reference/python-api.md). Each is
imported on first use, without torch.
"""

import os
import warnings

__version__ = "0.5.0"

__all__ = [
    "AdvantageFunction",
    "Busy",
    "ConfigError",
    "DataSource",
    "Environment",
    "GroupFilter",
    "HeldOutSource",
    "Judge",
    "JudgeError",
    "LossFunction",
    "Message",
    "PluginContext",
    "Prompt",
    "Response",
    "Reward",
    "RunResult",
    "TokenInputs",
    "Tool",
    "evaluate",
    "preview",
    "run",
    "warn",
]

_MODULES = {
    "api.result": ("RunResult",),
    "api.running": ("run",),
    "api.trying": ("evaluate", "preview"),
    "config.errors": ("ConfigError",),
    "environments.protocol": ("Busy", "Environment", "Message", "Tool", "warn"),
    "plugins.algorithm": ("AdvantageFunction", "LossFunction", "TokenInputs"),
    "plugins.protocols": (
        "DataSource",
        "GroupFilter",
        "HeldOutSource",
        "PluginContext",
        "Prompt",
        "Response",
        "Reward",
    ),
    "rewards.judge": ("Judge", "JudgeError"),
}

TYPE_CHECKING = False  # spares every process the import of `typing`
if TYPE_CHECKING:
    from torchtitan_rl_ft.api.result import RunResult
    from torchtitan_rl_ft.api.running import run
    from torchtitan_rl_ft.api.trying import evaluate, preview
    from torchtitan_rl_ft.config.errors import ConfigError
    from torchtitan_rl_ft.environments.protocol import Busy, Environment, Message, Tool, warn
    from torchtitan_rl_ft.plugins.algorithm import AdvantageFunction, LossFunction, TokenInputs
    from torchtitan_rl_ft.plugins.protocols import (
        DataSource,
        GroupFilter,
        HeldOutSource,
        PluginContext,
        Prompt,
        Response,
        Reward,
    )
    from torchtitan_rl_ft.rewards.judge import Judge, JudgeError
else:  # a type checker that sees `__getattr__` accepts misspelled names

    def __getattr__(name: str) -> object:
        from importlib import import_module

        for module, names in _MODULES.items():
            if name in names:
                return getattr(import_module(f"{__name__}.{module}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return [*__all__, *(name for name in globals() if name.startswith("__"))]


if "TORCHTITAN_RL_FT_STORAGE_BOARD" in os.environ:  # in every process that a supervisor starts
    from torchtitan_rl_ft.storage import output

    output.protect()

# We parse users' code, cells and responses. Python 3.12 would warn of each "\sqrt", naming no file.
warnings.filterwarnings("ignore", ".*invalid escape sequence", SyntaxWarning, "<unknown>")
