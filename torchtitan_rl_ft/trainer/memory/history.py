"""What a replica group knows about its memory, and when it may try a larger size again.

    quiet --- a rank runs out ---> shortage --- its step commits ---> holding
      ^                               ^                                  | clean steps, and `hold_s`
      |                               +--- runs out: a failed try ---+   v
      +------------- the configured size has lasted ---------------- trying

These rules are pure. savings.py applies them, and stores the result for the group's successors.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from torchtitan_rl_ft.config.planning.memory_changes import PAYBACK, hold_s, lost_since

CLEAN_STEPS = 5
"""Before the first try after a shortage. A try that fits is followed by the next one at once."""

BRIEF_WAITS_S = (1.0, 3.0)
"""The waits before the first change. A group that restarts for each takes them in one."""

PATIENCE_S = 120.0
"""How long a shortage may last before a change that needs a new model, or before giving up."""

LONGEST_WAIT_S = 20.0

MAX_RETURNS = 3
"""A shortage counts as lasting if it returns this often, each time while the last is `recent`."""

SIMILAR = 1.25
"""A micro-batch this much longer than the longest that has fitted counts as the same size."""


@dataclass(frozen=True)
class Savings:
    micro_batch_tokens: int = 0  # 0: as configured
    full_checkpointing: bool = False

    @staticmethod
    def of_all(each: Iterable[Savings]) -> Savings:
        each = list(each)
        tokens = min(filter(None, (s.micro_batch_tokens for s in each)), default=0)
        return Savings(tokens, any(s.full_checkpointing for s in each))

    def __str__(self) -> str:
        size = f"micro-batches of at most {self.micro_batch_tokens} tokens (or one sample)"
        parts = [size] if self.micro_batch_tokens else []
        return " and ".join(parts + ["full activation checkpointing"] * self.full_checkpointing)


@dataclass(frozen=True)
class Shortage:
    """Lasts from a failure until its step is committed. Times are on the wall clock, because
    they outlive the process."""

    step: int
    began_s: float
    next_try_s: float  # `cost_s` covers the time until then
    cost_s: float
    waits: int = 0
    restarts: bool = False  # the time until the commit is lost too
    ends_try: bool = False  # the next try must wait until this cost is paid back


@dataclass(frozen=True)
class History(Savings):
    """The record in `memory/trainers/`."""

    group: str = ""
    serial: int = 0  # the highest among the files of a group's ranks counts
    fitted_tokens: int = 0  # the longest micro-batch of a committed step
    shortage: Shortage | None = None
    job: str = ""  # the one that wrote the record; a shortage ends with it
    returns: int = 0  # shortages in a row that came while the last was `recent`, without tries
    before: Savings | None = None  # during a try: what to go back to
    failed_tries: int = 0  # in a row
    cost_s: float = 0.0  # of the worst recent shortage
    hold_s: float = 0.0
    clean_s: float = 0.0  # these two count from the last shortage or try
    clean_steps: int = 0

    @property
    def savings(self) -> Savings:
        return Savings.of_all([self])

    @property
    def quiet(self) -> bool:
        return self.savings == Savings() and not (self.shortage or self.before or self.cost_s)

    @property
    def recent(self) -> bool:
        """Another shortage now would cost more than its share of the time."""
        return self.clean_s < PAYBACK * self.cost_s

    @property
    def may_try(self) -> bool:
        steps = 1 if self.before else CLEAN_STEPS
        return not self.shortage and self.clean_steps >= steps and self.clean_s >= self.hold_s

    def has_fitted(self, tokens: int) -> bool:
        return self.fitted_tokens > 0 and tokens <= SIMILAR * self.fitted_tokens

    def using(self, savings: Savings) -> History:
        tokens, checkpointing = savings.micro_batch_tokens, savings.full_checkpointing
        return replace(self, micro_batch_tokens=tokens, full_checkpointing=checkpointing)

    def trying(self, savings: Savings) -> History:
        larger = self.using(savings)
        return replace(larger, before=self.savings, hold_s=0.0, clean_s=0.0, clean_steps=0)

    def failed(self, step: int, now_s: float, lost_s: float, *, restarts: bool) -> History:
        """After a failure that has cost `lost_s` of passes. It ends a try."""
        old = self.shortage
        if old is None:
            shortage = Shortage(step, now_s, now_s, lost_s, ends_try=self.before is not None)
            returns = self.returns + (self.before is None) if self.recent else 0
        else:
            returns = self.returns
            cost_s = old.cost_s + lost_since(old.next_try_s, now_s)
            shortage = replace(old, next_try_s=now_s, cost_s=cost_s)
        return replace(
            self.using(self.before or self),
            shortage=replace(shortage, restarts=shortage.restarts or restarts),
            returns=returns,
            before=None,
            failed_tries=self.failed_tries + (self.before is not None),
            hold_s=max(0.0, self.hold_s - self.clean_s),
            clean_s=0.0,
            clean_steps=0,
        )

    def next_wait_s(self, patience_s: float, *, restarts: bool) -> float:
        """0 if the brief waits are used up, and the shortage has lasted for `patience_s`."""
        shortage = self.shortage
        assert shortage is not None
        brief_s = (sum(BRIEF_WAITS_S),) if restarts else BRIEF_WAITS_S
        if shortage.waits < len(brief_s):
            return brief_s[shortage.waits]
        lasted_s = max(shortage.next_try_s - shortage.began_s, shortage.waits)  # clocks may differ
        return max(0.0, min(lasted_s, LONGEST_WAIT_S, patience_s - lasted_s))

    def waiting(self, seconds: float) -> History:
        old = self.shortage
        assert old is not None
        later = replace(old, next_try_s=old.next_try_s + seconds, cost_s=old.cost_s + seconds)
        return replace(self, shortage=replace(later, waits=old.waits + 1))

    def interrupted(self) -> History:
        """After the end of its job. A failed try still holds the next one back."""
        shortage = self.shortage
        if shortage is None:
            return self
        held_s = hold_s(shortage.cost_s, self.failed_tries) if shortage.ends_try else 0.0
        return replace(self, shortage=None, hold_s=max(self.hold_s, held_s))

    def committed(self, step: int, now_s: float, passed_s: float, groups: int) -> History:
        """After a step of `passed_s`. `groups` lack memory, and each one's tries delay them all."""
        shortage = self.shortage
        if shortage is None:
            new = replace(self, clean_s=self.clean_s + passed_s, clean_steps=self.clean_steps + 1)
            if new.recent or new.clean_steps < CLEAN_STEPS:
                return new
            new = replace(new, before=None, failed_tries=0) if new.before else new
            return new if new.savings != Savings() else replace(new, cost_s=0.0)
        cost_s = shortage.cost_s + shortage.restarts * lost_since(shortage.next_try_s, now_s)
        if step < shortage.step:  # it repeats the steps after its checkpoint
            return replace(self, shortage=replace(shortage, next_try_s=now_s, cost_s=cost_s))
        held_s = hold_s(groups * cost_s, self.failed_tries) if shortage.ends_try else 0.0
        return replace(
            self,
            shortage=None,
            cost_s=max(self.cost_s, groups * max(cost_s, sum(BRIEF_WAITS_S))),
            hold_s=max(self.hold_s, held_s),
        )


def newest(records: Iterable[History]) -> History:
    """The history of a group, from those of its ranks. Several may have run out at once."""
    records = list(records)
    last = max(records, key=lambda r: (r.serial, r.shortage.waits if r.shortage else -1))
    savings = Savings.of_all(r for r in records if r.serial == last.serial)
    return replace(last.using(savings), fitted_tokens=max(r.fitted_tokens for r in records))


def by_group(records: list[History]) -> dict[str, History]:
    names = {r.group for r in records}
    return {name: newest(r for r in records if r.group == name) for name in names}


def inherited(group: str, others: Iterable[History]) -> History:
    """The history with which a new group begins."""
    others = [History(), *others]
    return History(
        group=group,
        fitted_tokens=max(other.fitted_tokens for other in others),
        hold_s=max(other.hold_s - other.clean_s for other in others),
    ).using(Savings.of_all(others))
