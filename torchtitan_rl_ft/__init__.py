"""RL post-training on TorchTitan that does not stop when machines do.

`run` trains a model. `preview` shows a job's data and tries its reward, and `evaluate` scores a
model, both without training. The other names here are the types for your own rewards, prompt
sources, losses and environments (docs/reference/python-api.md).

Each name is imported on first use, and none of them imports torch.
"""

import os
import warnings

__version__ = "0.7.0"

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
    "ProgramResult",
    "Prompt",
    "Response",
    "Reward",
    "RunResult",
    "TokenInputs",
    "Tool",
    "evaluate",
    "preview",
    "read_events",
    "run",
    "run_python",
    "warn",
]

_MODULES = {
    "base.events.log": ("read_events",),
    "cli.api.result": ("RunResult",),
    "cli.api.running": ("run",),
    "cli.api.trying": ("evaluate", "preview"),
    "config.errors": ("ConfigError",),
    "task.environments.protocol": ("Busy", "Environment", "Message", "Tool", "warn"),
    "task.plugins.algorithm": ("AdvantageFunction", "LossFunction", "TokenInputs"),
    "task.plugins.protocols": (
        "DataSource",
        "GroupFilter",
        "HeldOutSource",
        "PluginContext",
        "Prompt",
        "Response",
        "Reward",
    ),
    "task.rewards.judge": ("Judge", "JudgeError"),
    "task.rewards.programs.sandbox": ("ProgramResult", "run_python"),
}
"""The public names that each submodule defines. `__getattr__` imports them from there."""

# Defining this flag here, instead of importing it, saves every process the import of `typing`.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from torchtitan_rl_ft.base.events.log import read_events
    from torchtitan_rl_ft.cli.api.result import RunResult
    from torchtitan_rl_ft.cli.api.running import run
    from torchtitan_rl_ft.cli.api.trying import evaluate, preview
    from torchtitan_rl_ft.config.errors import ConfigError
    from torchtitan_rl_ft.task.environments.protocol import Busy, Environment, Message, Tool, warn
    from torchtitan_rl_ft.task.plugins.algorithm import AdvantageFunction, LossFunction, TokenInputs
    from torchtitan_rl_ft.task.plugins.protocols import (
        DataSource,
        GroupFilter,
        HeldOutSource,
        PluginContext,
        Prompt,
        Response,
        Reward,
    )
    from torchtitan_rl_ft.task.rewards.judge import Judge, JudgeError
    from torchtitan_rl_ft.task.rewards.programs.sandbox import ProgramResult, run_python
else:
    # Type checkers must not see `__getattr__`, or they would accept any misspelled name.
    def __getattr__(name: str) -> object:
        """Import a public name from its submodule when a program first uses it."""
        from importlib import import_module

        for module, names in _MODULES.items():
            if name in names:
                return getattr(import_module(f"{__name__}.{module}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    """List the public names for `dir()` and tab completion, also before they are imported."""
    return [*__all__, *(name for name in globals() if name.startswith("__"))]


# A job's supervisor sets this variable in every process that it starts. Those processes write their
# output to log files, and must not crash on a `print` while the storage fails.
if "TORCHTITAN_RL_FT_STORAGE_BOARD" in os.environ:
    from torchtitan_rl_ft.base.storage import output

    output.protect()

# This package parses users' code, data cells and responses as Python. Without this filter, Python
# 3.12 would print a warning that names no file for each invalid escape in them, such as "\sqrt".
warnings.filterwarnings("ignore", ".*invalid escape sequence", SyntaxWarning, "<unknown>")
