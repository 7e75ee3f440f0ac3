"""The number of the format in which this release stores a run, and the way to other formats.

`job/upgrade/` converts what has a lower number. It stands above most readers of a run, so they get
its functions by name.
"""

from __future__ import annotations

import pkgutil
from typing import Any

FORMAT = 3
"""`config.resolved.json` stores it as `format`. It covers every file of the run folder."""


def from_upgrade(name: str) -> Any:
    """Import "module:name" from `job/upgrade/`. Call this only for data that needs it."""
    return pkgutil.resolve_name(f"torchtitan_rl_ft.job.upgrade.{name}")
