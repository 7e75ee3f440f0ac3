"""Translates the names of this package's modules and plug-ins, as runs have stored them.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import pickle
import re
from typing import Any

from torchtitan_rl_ft.config.derived.plugin_spec import BUILT_IN_REWARDS
from torchtitan_rl_ft.job.upgrade.tables import MOVED


def translated(spec: str) -> str:
    """Today's name for a module, or for "module:name" with its options."""
    name, mark, options = spec.partition("?")
    moved = [old for old in MOVED if f"{name}.".startswith((f"{old}.", f"{old}:"))]
    if not moved:
        return spec
    old = max(moved, key=len)
    name = MOVED[old] + name.removeprefix(old)
    return name if name in BUILT_IN_REWARDS else name + mark + options


def before_moves(text: str) -> str:
    """The text with the former name of each module in it. Digests hold those names."""
    return re.sub(r"\btorchtitan_rl_ft\.[\w.]+", lambda found: _former(found[0]), text)


def _former(module: str) -> str:
    for old, new in MOVED.items():
        if ":" not in old and f"{module}.".startswith(f"{new}."):
            return old + module.removeprefix(new)
    return module


class Unpickler(pickle.Unpickler):
    """Loads a pickle that names this package's classes by their former modules."""

    def find_class(self, module_name: str, global_name: str) -> Any:
        module, _, name = translated(f"{module_name}:{global_name}").partition(":")
        return super().find_class(module, name)
