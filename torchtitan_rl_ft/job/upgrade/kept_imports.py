"""Serves three imports in the code of stored runs, which the manuals up to 0.5.0 taught.

An edit of that code would make the run another experiment. Any other run is refused if it has one,
also if it gains one on a resume.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, cast

from torchtitan_rl_ft.job.upgrade.names import translated
from torchtitan_rl_ft.task.plugins.sources import Sources, imports

MODULES = (
    "torchtitan_rl_ft.environments.protocol",
    "torchtitan_rl_ft.rewards.judge",
    "torchtitan_rl_ft.rollout.protocols",
)
_GONE_PARENTS = ("torchtitan_rl_ft.environments", "torchtitan_rl_ft.rewards")


class _Finder:
    """It is the loader too. `importlib.abc` would slow the start of every worker."""

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if fullname in MODULES:
            return ModuleSpec(fullname, cast(Any, self))
        return ModuleSpec(fullname, None, is_package=True) if fullname in _GONE_PARENTS else None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(translated(module.__name__))


def problems(code: Sources) -> Iterator[str]:
    """Why a run that began with this release cannot have this code."""
    for path, source in code.files.items():
        moved = [module for module in MODULES if module in imports(source)]
        if moved:
            yield (
                f"{path} imports {moved[0]}, which no longer exists. Import its names from the "
                "top, as in `from torchtitan_rl_ft import Prompt, Busy, Judge`"
            )


def serve() -> None:
    """Call this before the user's code is imported."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())  # an editable install may point to an old checkout
