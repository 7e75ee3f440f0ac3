"""Divides the undisturbed steps of a sync job into their parts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from itertools import pairwise

from torchtitan_rl_ft.base.events.log import Event, Kind

Parts = dict[str, list[float]]
"""A value for each step, by part."""

ENDS = {
    "publish and load": "loaded",
    "weight proof": Kind.INSTALL,
    "generate": Kind.SEAL,
    "quorum": "phase forward_backward",
    "forward and backward": "phase reduce",
    "gradient sum": "phase commit",
    "clip and vote": "phase optimizer",
    "optimizer": Kind.COMMIT,
}


COLOCATED_ENDS = {
    "merge and publish": Kind.PUBLISH,
    "snapshot, and the trainer's release": "serving take",
    "the engine's resume and load": "loaded",
    "weight proof": Kind.INSTALL,
    "generate": "phase waiting_for_trainers",
    "the engine's release, and taking the device": "phase forward_backward",
    "train": "phase report",
    "commit": Kind.COMMIT,
}


def seconds(events: list[Event], ends: Mapping[str, str] = ENDS) -> Parts:
    """Time the parts of each step. Steps lie between the marks of the last of `ends`, beginning at
    the second such mark.

    A part ends when the last process has finished it, so a wait for a slower group counts as
    computing. The weight server begins its side of the proof while the engines load, which counts
    as loading.
    """
    marks = [(e.mono_s, f"phase {e.phase}" if e.kind == Kind.PHASE else e.kind) for e in events]
    installs = (e for e in events if e.kind == Kind.INSTALL)
    for e in installs:
        loaded_s = e.mono_s - e.data["prove_ms"] / 1000
        marks += [(loaded_s - e.data["load_ms"] / 1000, "loading"), (loaded_s, "loaded")]
    marks += [(e.mono_s, f"{e.name} {e.phase}") for e in events if e.kind == Kind.MEMORY]
    marks += [(e.mono_s, f"{e.name} publish") for e in events if e.kind == Kind.PUBLISH]
    marks.sort()
    found, boundary = defaultdict(list), list(ends.values())[-1]
    for start_s, end_s in pairwise([at_s for at_s, mark in marks if mark == boundary][1:]):
        last_s = {mark: at_s for at_s, mark in marks if start_s < at_s <= end_s}
        if last_s.keys() >= set(ends.values()):
            edges_s = [start_s, *(last_s[end] for end in ends.values())]
            for name, (a, b) in zip(ends, pairwise(edges_s), strict=True):
                found[name].append(round(b - a, 3))
    return dict(found)


def total(parts: Parts, names: Collection[str]) -> list[float]:
    return list(map(sum, zip(*(parts[name] for name in parts if name in names), strict=True)))


def percents(parts: Parts) -> Parts:
    steps_s = total(parts, parts)
    return {
        name: [round(100 * s / step_s, 2) for s, step_s in zip(values, steps_s, strict=True)]
        for name, values in parts.items()
    }
