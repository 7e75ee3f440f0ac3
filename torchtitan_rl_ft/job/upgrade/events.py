"""Explains old logs: their processes, and the fields that 0.1.0 states only in a sentence.

This is the only code that derives a fact from a cause. The prefixes are those that the release
wrote, so they never change.
"""

from __future__ import annotations

import math

from torchtitan_rl_ft.base.events.log import Event, Kind

SERVING_HELPERS = ("gateway",)
"""Up to 0.5.0, requests could pass through this process on their way to the engines."""

_PROMOTION = "takes the place of "
_DROP_KINDS = {
    "too old": "too_old",
    "prompt too long": "too_long",
    "filter": "filtered",
    "generation failed": "generation_failed",
    "reward failed": "reward_failed",
    "crashed": "crashed",
}


def todays_transport(name: str | None) -> str | None:
    """Up to 0.6.0, the weight transport "memory" was "nixl": in configurations, in events, and in
    the status of a serving role, which a kept session may still run."""
    return "memory" if name == "nixl" else name


def implied_fields(event: Event) -> dict[str, str]:
    """The fields that the event's cause implies. Fields in the event's data take precedence."""
    cause = event.cause or ""
    if event.kind is Kind.PROMOTE and cause.startswith(_PROMOTION):
        return {"replaces": cause.removeprefix(_PROMOTION)}
    if event.kind is Kind.DROP:
        kinds = (kind for prefix, kind in _DROP_KINDS.items() if cause.startswith(prefix))
        return {"drop_kind": next(kinds, "refused")}
    return {}


def reward_stderr(reward: float, prompts: int) -> float | None:
    """For an evaluation that was logged without it. It assumes rewards of 0 and 1."""
    return math.sqrt(reward * (1 - reward) / (prompts - 1)) if 0 <= reward <= 1 else None
