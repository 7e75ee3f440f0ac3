"""Add up the slots' time to the effective training time ratio. docs/internals/ettr.md defines
it."""

from __future__ import annotations

import bisect
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.bounded import Durations
from torchtitan_rl_ft.base.events.delay import Delay
from torchtitan_rl_ft.base.events.outage import Outage
from torchtitan_rl_ft.base.events.slot_time import CAUSES, IN_TOOLS, Entry, TimeUse, judge
from torchtitan_rl_ft.base.events.slots import Slots
from torchtitan_rl_ft.base.events.tracks import Interval, union

MAX_BLOCKS = 256
"""Compacted periods that are kept apart. Beyond that, old neighbors are merged."""

_INSTANT_S, _JUST_BEFORE_S = 1e-9, 1e-6
_ALL, _STRICT, _PAPER = range(3)


@dataclass(frozen=True)
class Figure:
    """ETTR by one definition."""

    ratio: float
    after_startup: float  # the ratio without the start-up
    fault_free: float | None  # the ratio if every step had been undisturbed; None if none was
    lost_s: dict[str, dict[str, float]]  # slot-seconds that do not count, by role and cause
    with_standbys: float | None = None  # the ratio if standbys count as slots; None without any


@dataclass(frozen=True)
class Ettr:
    """The result of `measure`. Its fields `strict` and `paper` are each a `Figure`."""

    wall_s: float  # from the start to the last commit, or to the end of a later outage
    startup_s: float
    step_s: float | None  # the median undisturbed step
    steps: int
    slots: dict[str, float]  # weight by name
    slot_s: float  # all slot-seconds, weighted
    strict: Figure
    paper: Figure
    outages: list[Outage] = field(default_factory=list)
    delay_s: float | None = None  # wall time lost to faults; None if no step was undisturbed
    throughput_kept: float | None = None  # the share of the time after start-up that was not lost
    standby_slot_s: float = 0.0  # held by standbys, besides `slot_s`
    tool_slot_s: float = 0.0  # the part of `slot_s` that counts only because an environment worked

    def to_json(self) -> dict[str, Any]:
        found = asdict(self) | {"outages": [o.to_json() for o in self.outages]}
        if not self.tool_slot_s:
            del found["tool_slot_s"]
        return found


@dataclass(frozen=True)
class EttrSample:
    """The ratios at one moment: since the start, and over the window before that moment."""

    at_s: float  # since the start
    strict: float
    paper: float
    strict_window: float
    paper_window: float


class Accounts:
    """The part of the run model that measures ETTR. `outages` returns those of the same period."""

    def __init__(self, start_s: float, outages: Callable[[], list[Outage]]) -> None:
        self.slots, self._outages = Slots(start_s), outages
        self.delay = Delay(start_s, outages)
        self.standby_ranks = 0.0
        self.start_s = self._last_s = self._compacted_s = start_s
        self._startup_end_s: float | None = None
        self._commits_s: list[float] = []  # after a compaction, the first is the last compacted one
        self._disturbances_s: list[float] = []
        # What `compact` has summed up:
        self._blocks: list[list[Entry]] = []
        self._compacted = False
        self._steps, self._pauses = Durations(), Durations()  # of undisturbed steps
        self._undisturbed_slot_s = [0.0, 0.0, 0.0]

    def restarted(self, at_s: float) -> Accounts:
        """Empty accounts of the same slots, which begin in the middle of training."""
        new = Accounts(at_s, self._outages)
        new.slots, new.standby_ranks = self.slots.restarted(at_s), self.standby_ranks
        new._startup_end_s = at_s
        return new

    def add(self, event: ev.TypedEvent) -> None:
        self.slots.add(event)
        if isinstance(event, ev.Commit) and self.delay.replays(event):  # it needed no generation
            self._disturbances_s.append(event.mono_s - _JUST_BEFORE_S)
        self.delay.add(event)
        if isinstance(event, ev.Run) and event.starts_segment:
            self.standby_ranks = event.standby_ranks
        self._last_s = max(self._last_s, event.mono_s)
        if self._startup_end_s is None and isinstance(
            event, ev.Issue | ev.Quorum | ev.Begin | ev.Commit
        ):
            self._startup_end_s = max(self.start_s, event.mono_s)
        if isinstance(event, ev.Commit):
            self._commits_s.append(event.mono_s)
        elif isinstance(event, ev.Refuse | ev.Heal | ev.Supersede) and self._commits_s:
            self._disturbances_s.append(event.mono_s)
        elif isinstance(event, ev.Partial) and event.phase == "recover":
            self._disturbances_s += [event.mono_s - event.took_s, event.mono_s]

    def balance(self, until_s: float | None = None) -> Balance | None:
        """Account for all time so far, or only from the last compaction to `until_s`. None before
        the first commit."""
        if not self._commits_s or self._startup_end_s is None:
            return None
        outages, startup_end_s = self._outages(), self._startup_end_s
        # An outage after the last commit counts until it is over.
        end_s = min(max([self._commits_s[-1], *(o.until_s for o in outages)]), self._last_s)
        disturbed = union(
            [Interval(o.began_s, max(o.until_s, o.began_s + _INSTANT_S)) for o in outages]
            + [Interval(t, t + _INSTANT_S) for t in self._disturbances_s]
        )
        bounds_s = self._commits_s if self._compacted else [startup_end_s, *self._commits_s]
        steps = _undisturbed(bounds_s, disturbed)
        period = Interval(self._compacted_s, end_s)
        entries, pauses = judge(
            self.slots, outages, period, startup_end_s, steps, self._pauses, until_s or end_s
        )
        if until_s is None:
            entries = [*itertools.chain.from_iterable(self._blocks), *entries]
        return Balance(self, startup_end_s, end_s, entries, steps, pauses, outages)

    def undisturbed(self, balance: Balance, until_s: float) -> tuple[Durations, list[float]]:
        """The durations and the slot-seconds of all undisturbed steps that ended by `until_s`."""
        steps = [step for step in balance.steps if step.end_s <= until_s]
        sums = [self._undisturbed_slot_s, *(balance.sums(a, b) for a, b, _ in steps)]
        durations = self._steps.plus(b - a for a, b, _ in steps)
        return durations, [sum(column) for column in zip(*sums, strict=True)]

    def compact(self, keep_s: float, min_s: float, max_steps: float = math.inf) -> None:
        """Sum up the steps older than `keep_s` once they span `min_s`, and forget their details.
        At `max_steps` steps, sum up the older half. A later rewind does not change the sums."""
        count = bisect.bisect_right(self._commits_s, self._last_s - keep_s)
        if len(self._commits_s) >= max_steps:
            count = max(count, len(self._commits_s) // 2)
        elif count <= self._compacted or self._commits_s[count - 1] - self._compacted_s < min_s:
            return
        since_s, until_s = self._compacted_s, self._commits_s[count - 1]
        balance = self.balance(until_s)
        assert balance is not None
        cuts_s = sorted({since_s, min(max(balance.startup_end_s, since_s), until_s), until_s})
        blocks = (_summed(balance.entries, a, b) for a, b in itertools.pairwise(cuts_s))
        self._blocks += filter(None, blocks)
        while len(self._blocks) > MAX_BLOCKS:
            self._merge_blocks()
        self._steps, self._undisturbed_slot_s = self.undisturbed(balance, until_s)
        self._pauses = self._pauses.plus(b - a for a, b, _ in balance.pauses if b <= until_s)
        self._compacted, self._compacted_s = True, until_s
        del self._commits_s[: count - 1]
        self._disturbances_s = [t for t in self._disturbances_s if t >= until_s]
        began_s = [o.began_s for o in balance.outages if o.until_s >= until_s]
        self.slots.forget(until_s, min(began_s, default=until_s))

    def _merge_blocks(self) -> None:
        """Merge the shortest pair in the older half. Recent windows and the start-up stay exact."""
        blocks = self._blocks
        spans = [(blocks[i][0].start_s, blocks[i + 1][0].end_s) for i in range(len(blocks) // 2)]
        i = min(range(1, len(spans)), key=lambda i: spans[i][1] - spans[i][0])
        blocks[i : i + 2] = [_summed(blocks[i] + blocks[i + 1], *spans[i])]


class Balance:
    """The judged time of all slots. Valid until the accounts get their next event."""

    def __init__(
        self,
        accounts: Accounts,
        startup_end_s: float,
        end_s: float,
        entries: list[Entry],
        steps: list[Interval],
        pauses: list[Interval],
        outages: list[Outage],
    ) -> None:
        """`steps` and `pauses` are the undisturbed ones since the last compaction."""
        self._accounts, self.start_s = accounts, accounts.start_s
        self.startup_end_s, self.end_s = startup_end_s, end_s
        self.entries, self.steps, self.pauses, self.outages = entries, steps, pauses, outages
        changes: dict[float, list[float]] = defaultdict(lambda: [0.0, 0.0, 0.0])
        for start_s, stop_s, weight, verdict in entries:
            for column, counts in enumerate((True, verdict.strict, verdict.paper)):
                changes[start_s][column] += weight * counts
                changes[stop_s][column] -= weight * counts
        # From each time on: the slot-seconds so far, and their growth per second.
        self._knots = [(-math.inf, [0.0] * 3, [0.0] * 3)]
        for at_s in sorted(changes):
            rates = [a + b for a, b in zip(self._knots[-1][2], changes[at_s], strict=True)]
            self._knots.append((at_s, self._sums_at(at_s, len(self._knots) - 1), rates))

    def _sums_at(self, at_s: float, knot: int | None = None) -> list[float]:
        if knot is None:
            knot = bisect.bisect_right(self._knots, at_s, key=lambda k: k[0]) - 1
        since_s, sums, rates = self._knots[knot]
        return (
            [s + (at_s - since_s) * r for s, r in zip(sums, rates, strict=True)] if knot else sums
        )

    def sums(self, since_s: float, until_s: float) -> list[float]:
        """The slot-seconds of a period: all, those that count strictly, and by the paper."""
        return [b - a for a, b in zip(self._sums_at(since_s), self._sums_at(until_s), strict=True)]

    def ettr(self) -> Ettr:
        slots = self._accounts.slots
        steps, step_sums = self._accounts.undisturbed(self, math.inf)
        delay_s, training_s = (
            self._accounts.delay.total_s(self.end_s),
            self.end_s - self.startup_end_s,
        )
        kept = None if delay_s is None or training_s <= 0 else max(0.0, 1 - delay_s / training_s)
        return Ettr(
            wall_s=self.end_s - self.start_s,
            startup_s=self.startup_end_s - self.start_s,
            step_s=steps.median() if steps.count else None,
            steps=len(slots.steps),
            slots={slot.name: slot.weight for slot in slots.slots.values()},
            slot_s=math.fsum(entry.slot_s for entry in self.entries),
            strict=self._figure(_STRICT, steps, step_sums),
            paper=self._figure(_PAPER, steps, step_sums),
            outages=self.outages,
            delay_s=delay_s,
            throughput_kept=kept,
            standby_slot_s=self._standby_slot_s,
            tool_slot_s=math.fsum(e.slot_s for e in self.entries if e.verdict == IN_TOOLS),
        )

    @property
    def _standby_slot_s(self) -> float:
        """A standby's devices are reserved from the start, and stay so while it is replaced."""
        return self._accounts.standby_ranks * (self.end_s - self.start_s)

    def _figure(self, column: int, steps: Durations, step_sums: Sequence[float]) -> Figure:
        lost_s: dict[str, dict[str, float]] = defaultdict(lambda: dict.fromkeys(CAUSES, 0.0))
        for entry in self.entries:
            if not (entry.verdict.strict if column == _STRICT else entry.verdict.paper):
                lost_s[entry.verdict.role][entry.verdict.cause] += entry.slot_s
        sums = self.sums(self.start_s, self.end_s)
        # The fault-free run is the start-up plus as many mean undisturbed steps as were trained.
        # A few undisturbed steps can be slow, so the ratio without outages is a lower bound.
        steps_s = len(self._accounts.slots.steps) * steps.total_s / max(1, steps.count)
        total_s = self.startup_end_s - self.start_s + steps_s
        fault_free = None
        if steps.count and total_s > 0:
            outages_s = math.fsum(s for c in lost_s.values() for k, s in c.items() if k != "wait")
            fault_free = max(
                _ratio(step_sums, column) * steps_s / total_s,
                _ratio([sums[_ALL] - outages_s, *sums[1:]], column),
            )
        after_startup = _ratio(self.sums(self.startup_end_s, self.end_s), column)
        held = [sums[_ALL] + self._standby_slot_s, *sums[1:]]
        return Figure(
            ratio=_ratio(sums, column),
            after_startup=after_startup,
            fault_free=fault_free,
            lost_s=dict(sorted(lost_s.items())),
            with_standbys=_ratio(held, column) if self._standby_slot_s else None,
        )

    def samples(self, window_s: float, every_s: float) -> list[EttrSample]:
        found = []
        for i in range(math.ceil((self.end_s - self.start_s) / every_s - 1e-9)):
            at_s = min(self.start_s + (i + 1) * every_s, self.end_s)
            periods = (self.start_s, max(self.start_s, at_s - window_s))
            ratios = (_ratio(self.sums(t, at_s), c) for t in periods for c in (_STRICT, _PAPER))
            found.append(EttrSample(at_s - self.start_s, *ratios))
        return found


def _ratio(sums: Sequence[float], column: int) -> float:
    return min(1.0, max(0.0, sums[column] / sums[_ALL])) if sums[_ALL] > 0 else 0.0


def _undisturbed(bounds_s: Sequence[float], disturbed: Sequence[Interval]) -> list[Interval]:
    """The steps between consecutive bounds that no disturbance touches."""
    found = []
    for since_s, until_s in itertools.pairwise(bounds_s):
        i = bisect.bisect_right(disturbed, since_s, key=lambda d: d.end_s)
        if until_s >= since_s and not (i < len(disturbed) and disturbed[i].start_s < until_s):
            found.append(Interval(since_s, until_s))
    return found


def _summed(entries: Iterable[Entry], start_s: float, end_s: float) -> list[Entry]:
    """One entry per verdict, spread evenly over the period."""
    slot_s: dict[TimeUse, float] = defaultdict(float)
    for entry in entries:
        inside_s = min(entry.end_s, end_s) - max(entry.start_s, start_s)
        if inside_s > 0:
            slot_s[entry.verdict] += entry.weight * inside_s
    return [Entry(start_s, end_s, s / (end_s - start_s), v) for v, s in slot_s.items()]
