"""The part of the run model that shows a sick run: curves of its rewards and its spikes."""

from __future__ import annotations

from collections.abc import Iterable

from torchtitan_rl_ft.base.events.bounded import Curve
from torchtitan_rl_ft.base.events.history import FUNCTION_METRIC, SET_METRIC
from torchtitan_rl_ft.base.events.metric_rows import Row

Point = tuple[int, float]

VITALS = {
    "grad_norm": "grad_norm",
    "response_tokens": "response_tokens/mean",
    "truncated": "truncated/fraction",
    "logprob_gap": "logprob_diff/mean",
    "entropy": "entropy/mean",
    "turns": "episodes/turns/mean",
}
"""The key of `metrics.jsonl` for each curve."""

TOOL_ERRORS = "tool_errors"
"""The curve of the share of tool calls that have returned an error."""

ENGINE_GAP = "logprob_diff/engine/"
"""Followed by an engine's name, it is the key of that engine's log-prob gap."""


MAX_SPANS = 128


class PeakCurve:
    """A value per step. A long one keeps the lowest and the highest point of each span of steps,
    because a mean would hide a spike."""

    def __init__(self) -> None:
        self._spans: list[list[Point]] = []
        self._width = 1

    def add(self, step: int, value: float) -> None:
        """`step` must follow all steps that are kept."""
        self._append([(step, value)])
        while len(self._spans) > MAX_SPANS:
            spans, self._spans, self._width = self._spans, [], 2 * self._width
            for span in spans:
                self._append(span)

    def discard_from(self, step: int) -> None:
        while self._spans and self._spans[-1][-1][0] >= step:
            kept = [point for point in self._spans.pop() if point[0] < step]
            if kept:
                self._spans.append(kept)

    def _append(self, points: list[Point]) -> None:
        """The newest span also has the newest point."""
        if self._spans:
            last = _extremes(self._spans.pop())
            if last[0][0] // self._width == points[0][0] // self._width:
                points = last + points
            else:
                self._spans.append(last)
        self._spans.append(points)

    @property
    def points(self) -> list[Point]:
        return [point for span in self._spans for point in span]


def _extremes(points: Iterable[Point]) -> list[Point]:
    by_value = sorted(points, key=lambda point: point[1])
    return sorted({by_value[0], by_value[-1]})


def engine_gaps(row: Row) -> dict[str, float]:
    """The log-prob gap of each engine that has one in this row."""
    keys = (key for key in row if key.startswith(ENGINE_GAP) and row[key] is not None)
    return {key.removeprefix(ENGINE_GAP): row[key] for key in keys}


class Vitals:
    def __init__(self) -> None:
        self.curves = {name: PeakCurve() for name in (*VITALS, TOOL_ERRORS)}
        self.engine_gaps: dict[str, PeakCurve] = {}
        self.rewards: dict[str, Curve] = {}  # by reward function
        self.sets: dict[str, Curve] = {}  # the mean reward, by set of a mixture
        self._step = 0

    def add(self, row: Row) -> None:
        """A step that comes again undoes the later ones, also of engines that its row lacks."""
        step = row["step"]
        if step <= self._step:
            for curve in (*self.curves.values(), *self.engine_gaps.values()):
                curve.discard_from(step)
            for means in (*self.rewards.values(), *self.sets.values()):
                means.discard_after(step - 1)
        self._step = step
        for found in map(FUNCTION_METRIC.fullmatch, row):
            if found and found[1] and row[found[0]] is not None:
                self.rewards.setdefault(found[1], Curve()).add(step, row[found[0]])
        for found in map(SET_METRIC.fullmatch, row):
            if found and found[2] == "reward/mean" and row[found[0]] is not None:
                self.sets.setdefault(found[1], Curve()).add(step, row[found[0]])
        for name, key in VITALS.items():
            value = row.get(key)
            if value is not None:
                self.curves[name].add(step, value)
        calls = row.get("episodes/calls")
        if calls:
            self.curves[TOOL_ERRORS].add(step, (row.get("episodes/call_errors") or 0) / calls)
        for name, gap in engine_gaps(row).items():
            if name not in self.engine_gaps:
                self.engine_gaps[name] = PeakCurve()
            self.engine_gaps[name].add(step, gap)
