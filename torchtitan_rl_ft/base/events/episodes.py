"""Sums over finished episodes. Events, metrics and reports use the same names."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

OUTCOMES = ("done", "max_turns", "length", "error", "timeout", "failed", "abandoned")
MEASURES = {
    "turns": "Replies",
    "calls": "Tool calls",
    "call_errors": "Calls that were answered with an error",
    "cut_messages": "Messages that lost their middle",
    "refused_requests": "Requests of agents that were too long",
    "recoveries": "Recoveries",
    "restarts": "Restarts after a replay that differed",
    "tool_s": "Time in the environment",
    "recovery_s": "Time in lost calls and replays",
}
"""The fields of a transcript that are summed."""

EpisodeSums = dict[str, float]
"""The number of episodes that have "finished" and of each of OUTCOMES, and MEASURES. Empty if there
are no episodes."""


def total(parts: Iterable[Mapping[str, float]]) -> EpisodeSums:
    parts = [part for part in parts if part]
    keys = ("finished", *OUTCOMES, *MEASURES) if parts else ()
    return {key: round(sum(part.get(key, 0) for part in parts), 6) for key in keys}
