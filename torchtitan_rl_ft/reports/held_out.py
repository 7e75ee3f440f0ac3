"""What training has changed on the held-out prompts: a run's first and last evaluation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from torchtitan_rl_ft.events.history import Segment
from torchtitan_rl_ft.events.metric_rows import committed_rows


@dataclass(frozen=True)
class Evaluation:
    step: int
    reward: float
    accuracy: float | None
    prompts: int
    unjudged: int
    k: int = 1
    pass_at_k: float | None = None


def evaluations_of(segments: Sequence[Segment]) -> dict[str, list[Evaluation]]:
    """The newest series' evaluations that have a reward and that no rewind undid, in step order,
    by set. Those of all prompts together have an empty name."""
    events = [event for segment in segments for event in segment.evaluations]
    rows = committed_rows(
        {"step": e.step, "event": e} for e in events if e.series == events[-1].series
    )
    found: dict[str, list[Evaluation]] = {"": []}
    for event in (row["event"] for row in rows):
        for name, e in {"": event, **event.sets}.items():
            if e.reward is not None:
                figures = e.reward, e.accuracy, e.prompts, e.unjudged, e.k, e.pass_at_k
                found.setdefault(name, []).append(Evaluation(event.step, *figures))
    return found


def ends_of(evaluations: list[Evaluation]) -> list[Evaluation]:
    """The first and the last, or the only one."""
    return evaluations[:1] + evaluations[1:][-1:]


def set_lines(sets: Mapping[str, list[Evaluation]]) -> list[str]:
    lines, width = [], max(map(len, sets), default=0)
    for name, evaluations in sets.items():
        label, text = held_out_rows(ends_of(evaluations))[0]
        lines.append(f"{name:<{width}}  " + (text if label == "held-out" else f"{label} {text}"))
    return lines


def held_out_rows(ends: Sequence[Evaluation]) -> list[tuple[str, str]]:
    """The accuracy if all of `ends` have one, and then the mean reward."""
    if not ends:
        return [("held-out", "not evaluated")]
    rows = [("held-out", "mean reward " + _change(ends, [f"{e.reward:.3f}" for e in ends]))]
    if all(e.accuracy is not None for e in ends):
        label, text = "accuracy", _change(ends, [f"{e.accuracy:.1%}" for e in ends])
        if all(e.pass_at_k is not None for e in ends):
            label = f"mean@{ends[0].k}"
            text += f"; pass@{ends[0].k} " + " -> ".join(f"{e.pass_at_k:.1%}" for e in ends)
        rows.insert(0, (label, text))
    return rows


def _change(ends: Sequence[Evaluation], values: Sequence[str]) -> str:
    moments = (f"after step {e.step}" if e.step else "before training" for e in ends)
    change = " -> ".join(f"{value} {moment}" for value, moment in zip(values, moments, strict=True))
    text = f"{change}, on {_counts([e.prompts for e in ends])} held-out prompts"
    unjudged = [e.unjudged for e in ends]
    return f"{text} ({_counts(unjudged)} unscored)" if any(unjudged) else text


def _counts(counts: Sequence[int]) -> str:
    return " and ".join(map(str, dict.fromkeys(counts)))
