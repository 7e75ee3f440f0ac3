"""Translates the names of this package's modules and plug-ins, as runs have stored them."""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.plugin_spec import BUILT_IN_REWARDS
from torchtitan_rl_ft.upgrade.tables import MOVED


def translated(spec: str) -> str:
    """Today's name for a module, or for "module:name" with its options."""
    name, mark, options = spec.partition("?")
    moved = [old for old in MOVED if f"{name}.".startswith((f"{old}.", f"{old}:"))]
    if not moved:
        return spec
    old = max(moved, key=len)
    name = MOVED[old] + name.removeprefix(old)
    return name if name in BUILT_IN_REWARDS else name + mark + options
