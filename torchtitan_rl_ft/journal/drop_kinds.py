"""Classifies the reasons for dropping a prompt group, for the counts in `metrics.jsonl`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

TOO_OLD = "too old"
TOO_LONG = "prompt too long"
FILTER = "filter"
GENERATION = "generation"
REWARD = "reward"
CRASHED = "crashed"

_KIND_BY_START = {
    f"{TOO_OLD}:": "too_old",
    f"{TOO_LONG}:": "too_long",
    f"{FILTER}:": "filtered",
    f"{GENERATION} failed": "generation_failed",
    f"{REWARD} failed": "reward_failed",
    f"{CRASHED} ": "crashed",
}

OTHER = "refused"
"""Any other reason, usually that trainers refused the group's whole batch."""

KINDS = (*_KIND_BY_START.values(), OTHER)

PREFIX = "dropped_groups/"


def kind(reason: str) -> str:
    """One of KINDS."""
    return next((k for start, k in _KIND_BY_START.items() if reason.startswith(start)), OTHER)


def by_kind(reasons: Iterable[tuple[str, int]]) -> Counter[str]:
    """Sum (reason, count) pairs by kind."""
    found: Counter[str] = Counter()
    for reason, count in reasons:
        found[kind(reason)] += count
    return found
