"""Each sample in the trace: queue, prefill, decode, environment, reward, buffer, training.

ACCEPT carries a prompt group's timing, SEAL names its batch, and COMMIT or DROP ends it.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.reports.timeline import Timeline
from torchtitan_rl_ft.reports.trace_format import TraceFile, Track, text

MAX_LANES = 256
MAX_TRAINED = 2**16
"""Trained prompt groups that are remembered, in case their step is trained again."""

CLOCK_SLACK_US = 1_000_000
"""A group is rewarded before it is accepted. A reward this much later is on another clock."""


@dataclass(slots=True)
class _Group:
    number: int
    accepted_us: int
    samples: int = 0  # 0 if its timing is unknown
    lane: Track | None = None
    arrow_us: int = 0
    sealed_us: int = 0
    trained_us: int | None = None  # the end of its last training

    @property
    def keys(self) -> list[str]:
        return [f"{self.number}.{i}" for i in range(self.samples)]


@dataclass(slots=True)
class _Batch:
    sealed_us: int
    groups: list[_Group] = field(default_factory=list)
    trained: bool = False


def _us(ms: float) -> int:
    return max(0, round(ms * 1e3))


class SampleTrace:
    """Draws a slice per prompt group and per batch, arrows from group to batch to step, and an
    asynchronous track per sample."""

    def __init__(self, file: TraceFile, timeline: Timeline) -> None:
        self._timeline = timeline
        self._rows, self._spans = file.process("prompt groups, batches"), file.process("samples")
        self._lanes: dict[str, list[Track]] = {"groups": [], "batches": []}
        self._untrained: dict[int, _Group] = {}
        self._batches: dict[int | None, _Batch] = {}
        self._trained: deque[tuple[int | None, int]] = deque()  # batch, and its number of groups
        self._remembered = self.samples = 0

    def accept(self, event: ev.Accept) -> None:
        if event.group in self._untrained:
            return
        group = self._untrained[event.group] = _Group(event.group, self._timeline.us(event.mono_s))
        trace = event.trace
        if trace is None:
            return
        start_us = self._timeline.us(trace.started_s)
        asked_us, generated_us, rewarded_us = (start_us + _us(ms) for ms in trace.at_ms)
        if not asked_us <= generated_us <= rewarded_us <= group.accepted_us + CLOCK_SLACK_US:
            return
        group.accepted_us, group.samples = max(rewarded_us, group.accepted_us), len(trace.legs)
        self.samples += group.samples
        group.lane = self._lane("groups", start_us)
        args = {"version": event.version, "rewards": trace.rewards, "failed_tries": trace.failed}
        _, end_us = group.lane.slice(start_us, group.accepted_us, f"group {event.group}", args)
        group.arrow_us = end_us - 1
        for i, key in enumerate(group.keys):
            reward = trace.rewards[i] if i < len(trace.rewards) else None
            about = text({"group": event.group, "sample": i, "reward": reward})
            self._spans.open(start_us, "sample", key, about)
            if trace.failed:
                self._spans.span(start_us, asked_us, "failed tries", key)
            calls = trace.calls[i] if i < len(trace.calls) else []
            work = heapq.merge(calls, trace.legs[i], key=lambda part: part.end_ms)
            self._draw_work(key, work, asked_us, generated_us)
            self._spans.span(generated_us, rewarded_us, "reward", key)

    def _draw_work(
        self, key: str, work: Iterable[ev.Leg | ev.Call], asked_us: int, limit_us: int
    ) -> None:
        span, done_us, after_leg = self._spans.span, asked_us, False

        def at_us(ms: float, earliest_us: int) -> int:
            return min(limit_us, max(earliest_us, asked_us + _us(ms)))

        for leg in work:
            if isinstance(leg, ev.Call):
                start_us = at_us(leg.start_ms, done_us)
                done_us, after_leg = at_us(leg.end_ms, start_us), False
                span(start_us, done_us, "recovery" if leg.lost else "environment", key)
                continue
            engine = text(leg.engine)[1:-1]
            begun_us = sent_us = at_us(leg.sent_ms, done_us)
            end_us = at_us(leg.end_ms, sent_us)
            if after_leg:
                span(done_us, sent_us, "moved", key)
            self._spans.open(sent_us, engine, key, f'{{"tokens":{leg.tokens}}}')
            if leg.queue_ms is not None:
                begun_us = min(end_us, sent_us + _us(leg.queue_ms))
                span(sent_us, begun_us, "queue", key)
            if leg.first_token_ms is None:
                span(begun_us, end_us, "generate", key)
            else:
                first_us = min(end_us, max(begun_us, asked_us + _us(leg.first_token_ms)))
                span(begun_us, first_us, "prefill", key)
                span(first_us, end_us, "decode", key)
            self._spans.close(end_us, engine, key)
            done_us, after_leg = end_us, True

    def seal(self, event: ev.Seal) -> None:
        batch = self._batches[event.batch] = _Batch(self._timeline.us(event.mono_s))
        for group in filter(None, map(self._untrained.get, event.groups)):
            batch.groups.append(group)
            group.sealed_us = max(batch.sealed_us, group.accepted_us)
            self._stage(group, group.accepted_us, group.sealed_us, "buffer")

    def commit(self, event: ev.Commit, began_us: int, steps: Track) -> None:
        """`steps` has the slice of this step, which starts at `began_us`."""
        batch = self._batches.get(event.batch)
        if batch is None:
            return
        at_us = self._timeline.us(event.mono_s)
        since_us = began_us if batch.trained else batch.sealed_us
        train_us = min(at_us, max(since_us, began_us))
        lane = self._lane("batches", since_us)
        name = f"batch {event.batch}" + (" again" if batch.trained else "")
        batch_us, _ = lane.slice(since_us, at_us, name, {"step": event.step, **event.raw.data})
        step_us = max(batch_us, train_us)
        for group in batch.groups:
            self._train(group, train_us, at_us)
            if group.lane and not batch.trained and group.arrow_us <= batch_us <= step_us < at_us:
                group.lane.arrow("s", group.arrow_us, "prompt group", f"g{group.number}")
                lane.arrow("t", batch_us, "prompt group", f"g{group.number}")
                steps.arrow("f", step_us, "prompt group", f"g{group.number}")
        if not batch.trained:
            batch.trained = True
            self._trained.append((event.batch, len(batch.groups)))
            self._remembered += len(batch.groups)
        while self._remembered > MAX_TRAINED and len(self._trained) > 1:
            oldest, groups = self._trained.popleft()
            self._remembered -= groups
            self._batches.pop(oldest, None)

    def _train(self, group: _Group, train_us: int, at_us: int) -> None:
        train_us = max(train_us, group.trained_us or group.sealed_us)
        group.trained_us = max(train_us, at_us)
        if self._untrained.pop(group.number, None) is None:
            self._stage(group, train_us, group.trained_us, "train again")
        else:
            self._stage(group, group.sealed_us, train_us, "sealed")
            self._stage(group, train_us, group.trained_us, "train", last=True)

    def drop(self, event: ev.Drop) -> None:
        self._batches.pop(event.batch, None)
        for number in event.group_ids:
            group = self._untrained.pop(number, None)
            if group is not None:
                at_us = max(self._timeline.us(event.mono_s), group.accepted_us, group.sealed_us)
                self._stage(group, at_us, at_us, "dropped", text({"dropped": event.cause}), True)

    def close(self, end_us: int) -> None:
        for group in self._untrained.values():
            at_us = max(end_us, group.accepted_us, group.sealed_us)
            self._stage(group, at_us, at_us, "not trained", last=True)

    def _stage(
        self,
        group: _Group,
        start_us: int,
        end_us: int,
        name: str,
        args: str = "",
        last: bool = False,
    ) -> None:
        for key in group.keys:
            self._spans.span(start_us, end_us, name, key, args)
            if last:
                self._spans.close(end_us, "sample", key)

    def _lane(self, kind: str, start_us: int) -> Track:
        """A track that is free at `start_us`, or else the one that becomes free first."""
        lanes = self._lanes[kind]
        for lane in lanes:
            if lane.last_us <= start_us:
                return lane
        if len(lanes) >= MAX_LANES:
            return min(lanes, key=lambda lane: lane.last_us)
        lanes.append(self._rows.track(f"{kind} {len(lanes) + 1}"))
        return lanes[-1]
