"""Charge lost and replayed samples to the outages that caused them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from torchtitan_rl_ft.base.events import jsonl
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.bounded import Recent
from torchtitan_rl_ft.base.events.outage import Outage

ROUTINE_DROPS = ("filtered", "too_long")
"""Kinds of drops that no fault causes."""


def without_step[T](by_step: Mapping[int, T], step: int) -> dict[int, T]:
    """When the batch of `step` is dropped, each later batch is trained one step earlier."""
    return {s - (s > step): value for s, value in by_step.items() if s != step}


class SampleCosts:
    """Updates `samples_lost` and `samples_replayed` of the open outages."""

    def __init__(self) -> None:
        self._batch_of_step: Recent[int, int] = Recent()
        self._samples_of_batch: Recent[int, int] = Recent()
        self._samples_per_group = 0
        self._in_flight: set[int] = set()  # prompt groups
        self._interrupted: Recent[int, Outage] = Recent()  # groups charged to rollout's outage
        self._committed_step = 0
        self._refused: set[int] = set()  # batches refused since then, before any outage was known
        self._charged: set[int] = set()  # batches charged since then
        self._moved: Counter[str] = Counter()  # samples that restarted elsewhere, by engine

    def add(self, event: ev.TypedEvent, open_: dict[str, Outage]) -> None:
        """`open_` has the open outages by process, oldest first."""
        newest = next(reversed(open_.values()), None)
        match event:
            case ev.Issue():
                self._in_flight.update(event.group_ids)
            case ev.Warn(phase=jsonl.GAP):
                self._in_flight.clear()
            case ev.Accept():
                self._in_flight.discard(event.group)
                outage = self._interrupted.pop(event.group, None)
                if outage and event.episodes:
                    kept = max(0, self._samples_per_group - int(event.episodes.get("restarts", 0)))
                    outage.samples_replayed = max(0, outage.samples_replayed - kept)
            case ev.Seal():
                self._batch_of_step[event.step] = event.batch
                self._samples_of_batch[event.batch] = event.samples
                if event.groups:
                    self._samples_per_group = event.samples // len(event.groups)
            case ev.Commit():
                self._committed_step = event.step
                self._refused.clear()
                self._charged.clear()
            case ev.Refuse(batch=int(batch)):
                trainers = [o for o in open_.values() if o.role == "trainer"]
                if trainers:
                    self._charge(trainers[-1], batch)
                else:
                    self._refused.add(batch)
            case ev.Supersede():
                self._committed_step = event.to_step
                if newest is not None:
                    newest.samples_replayed += self._samples(event.to_step, event.from_step)
            case ev.Move(tokens=0, refusals=0) if event.subject in open_:
                open_[event.subject].samples_replayed += event.samples
            case ev.Move(tokens=0, refusals=0):
                self._moved[event.subject] += event.samples
            case ev.Transition(new="serving"):
                del self._moved[event.subject]
            case ev.Partial(phase="resume") if event.tokens and "rollout" in open_:
                outage = open_["rollout"]
                self._interrupted.pop(event.group or 0, None)
                outage.samples_replayed = max(0, outage.samples_replayed - self._samples_per_group)
            case ev.Drop():
                self._in_flight.difference_update(event.group_ids)
                if event.batch is not None and event.step is not None:
                    self._batch_of_step = Recent(without_step(self._batch_of_step, event.step))
                if newest is not None and event.drop_kind not in ROUTINE_DROPS:
                    newest.samples_lost += self._samples_per_group * len(event.group_ids)

    def _samples(self, after: int, through: int) -> int:
        """The samples of these steps. A forgotten step counts like the oldest known one."""
        sizes = {s: self._samples_of_batch.get(b, 0) for s, b in self._batch_of_step.items()}
        oldest = min(sizes, default=0)
        forgotten = max(0, min(oldest - 1, through) - after) * sizes.get(oldest, 0)
        return forgotten + sum(n for step, n in sizes.items() if after < step <= through)

    def begin(self, outage: Outage, step: int | None) -> None:
        """Charge a new outage with the work in flight. A trainer was computing `step`."""
        if outage.role == "rollout":
            outage.samples_replayed += self._samples_per_group * len(self._in_flight)
            self._interrupted.update(dict.fromkeys(self._in_flight, outage))
        elif outage.role == "engine":
            outage.samples_replayed += self._moved.pop(outage.name, 0)
        elif outage.role == "trainer":
            for batch in self._refused:
                self._charge(outage, batch)
            if step is not None and step > self._committed_step and step in self._batch_of_step:
                self._charge(outage, self._batch_of_step[step])

    def _charge(self, outage: Outage, batch: int) -> None:
        """Count a retrained batch once, however many groups refused it or were lost."""
        if batch not in self._charged:
            self._charged.add(batch)
            outage.samples_replayed += self._samples_of_batch.get(batch, 0)
