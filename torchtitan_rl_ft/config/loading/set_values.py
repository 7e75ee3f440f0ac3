"""Makes the job's own values and those of its `[[data.sets]]` tables agree.

The job is planned by its token limits, so they must be the largest of any set. A job stores its
tables as the user wrote them, so that a later command line still reaches the keys that they lack.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torchtitan_rl_ft.config.loading.conditional_defaults import defaults_in
from torchtitan_rl_ft.config.markers import Case
from torchtitan_rl_ft.config.origins import Origin
from torchtitan_rl_ft.config.sections.data import LIMIT_KEYS, TrainSet


def largest_limits(tables: Sequence[dict[str, Any]]) -> dict[str, int]:
    """By "rollout.key", the largest limit that a table has, or 0."""
    return {
        f"rollout.{key}": max((table.get(key) or 0 for table in tables), default=0)
        for key in LIMIT_KEYS
    }


def complete(table: TrainSet, origins: Mapping[str, Origin]) -> None:
    """Fill in what a set must not take from the job: a limit that was raised for another set, and
    the default of `rl.reward`, which follows the job's environment."""
    for key in LIMIT_KEYS:
        if getattr(table, key) is None:
            setattr(table, key, origins[f"rollout.{key}"].raised_from)
    origin = origins["rl.reward"]
    if table.reward != "" or origin.is_users:
        return
    if table.factory or table.agent:
        table.reward = []
    elif table.tools and origin.is_conditional_default:
        table.reward = defaults_in([Case.DATA])["rl.reward"].value
