"""Makes the job's own values and those of its `[[data.sets]]` tables agree.

The job is planned by its token limits, so they must be the largest of any set.
"""

from __future__ import annotations

from typing import Any

from torchtitan_rl_ft.config.sections.data import LIMIT_KEYS

Tables = list[dict[str, Any]]


def largest_limits(tables: Tables) -> dict[str, int]:
    """By "rollout.key", the largest limit that a table has."""
    found = {key: max((t.get(key) or 0 for t in tables), default=0) for key in LIMIT_KEYS}
    return {f"rollout.{key}": tokens for key, tokens in found.items() if tokens}


def keep_limit(tables: Tables, path: str, tokens: int) -> None:
    """Write the user's limit into the tables that take it, before the job's own is raised."""
    key = path.partition(".")[2]
    for table in tables:
        if table.get(key) is None:
            table[key] = tokens


def put_default_rewards(tables: Tables, of_tools: Any) -> None:
    """The default of `rl.reward` follows the environment, so a set with its own needs its own."""
    for table in tables:
        if table.get("reward", "") == "":
            if table.get("factory") or table.get("agent"):
                table["reward"] = []
            elif table.get("tools"):
                table["reward"] = of_tools
