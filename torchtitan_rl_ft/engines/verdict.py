"""Whether an engine is alive: decided from what was observed, by pure functions.

Each engine state has its own time limit:

| phase | limit | why |
|---|---|---|
| STARTING | `start_s` | imports and loading are slow; an exit is noticed separately |
| STARTING, was up before | `install_s` | an adopted engine only has to answer |
| STALE | none | waits for a version that nobody has published yet |
| INSTALLING | `install_s` each try | a backstop for the installer's own limit |
| PAUSED, DRAINING | none | is not meant to generate |
| SERVING, STANDBY | `first_wait_s`, `interval_s`, `timeout_s` | two stages, below |
| SUSPECT | `timeout_s` | checked again soon, until it is cleared or dead |

First stage: a token within the last interval proves life. Second stage: a check, `failures` probes
that start one after the other and share one deadline, `timeout_s` after the first. One answer, or
one token of any request, proves life. When all have failed, the engine is dead, unless its
pulse shows that it computes (`computes`): then it has `busy_s` without a token. Its scheduler's
CPU time counts for `pass_s` only. With the default limits, pulses.py finds a hang first.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from torchtitan_rl_ft.engines.states import EngineState
from torchtitan_rl_ft.liveness.activity import Activity
from torchtitan_rl_ft.liveness.phase_file import PhaseRecord
from torchtitan_rl_ft.platform.sglang_pulse import DETOKENIZE, GENERATE, SERVE

PROBED = frozenset({EngineState.SERVING, EngineState.STANDBY, EngineState.SUSPECT})
"""A paused or installing engine cannot answer a probe; a starting one has its own limit."""

BACKSTOP_S = 2.0
"""How far the installer may overrun its own limit before the engine counts as stuck."""

SUSPECT_DELAY_S = 1.0
"""The pause between two checks of a suspect engine."""

LONGEST_PASS_S = 300.0
"""SGLang's own limit for one forward pass (--watchdog-timeout)."""

LONGEST_GPU_PASS_S = 30.0
"""A scheduler spins while it waits for a GPU, even a hung one, so its CPU time counts only this
long. SGLang prefills in chunks, which keeps a pass to seconds."""

Readings = Mapping[str, tuple[PhaseRecord, Activity]]
"""The pulse and the kernel's counters of an engine's processes, by title."""


@dataclass(frozen=True)
class HealthLimits:
    """All limits are in seconds, except `failures`, the number of probes that must fail."""

    first_wait_s: float
    interval_s: float
    timeout_s: float
    failures: int = 2
    start_s: float = 300.0
    install_s: float = 120.0
    busy_s: float = LONGEST_PASS_S
    pass_s: float = LONGEST_PASS_S
    set_keys: tuple[str, ...] = ()  # see `HealthTimes`

    @property
    def share_s(self) -> float:
        """The time between two probes of a check."""
        return self.timeout_s / self.failures


@dataclass(frozen=True)
class HealthObservation:
    """An engine between checks."""

    state: EngineState
    in_state_s: float  # since its last move
    watched_s: float  # since it came up, or was resumed
    progress_s: float  # since the last token, or answered probe
    checked_s: float  # since the last check ended
    was_up: bool = False  # adopted, and had come up before


class Health(StrEnum):
    UNWATCHED = "unwatched"  # not judged in this state, or not yet
    CHECK = "check"  # nothing proves life: probe it
    ALIVE = "alive"
    BUSY = "busy"  # silent, but computing
    DEAD = "dead"


@dataclass(frozen=True)
class HealthVerdict:
    """`again_s` is the time until the next verdict is due, if nothing changes before."""

    health: Health
    reason: str
    again_s: float = float("inf")


def judge(seen: HealthObservation, limits: HealthLimits) -> HealthVerdict:
    """Apply the first stage, or the time limit of a state that is not probed."""
    match seen.state:
        case EngineState.STARTING if seen.was_up:
            limit_s = min(limits.start_s, limits.install_s)
            why = f"was up, and did not answer within {limit_s:g} s (install_timeout_s)"
            return _within(seen.in_state_s, limit_s, why)
        case EngineState.STARTING:
            why = f"did not come up within {limits.start_s:g} s (engine_start_timeout_s)"
            return _within(seen.in_state_s, limits.start_s, why)
        case EngineState.INSTALLING:
            why = f"an install did not end within {limits.install_s:g} s (install_timeout_s)"
            return _within(seen.in_state_s, limits.install_s + BACKSTOP_S, why)
        case EngineState.SUSPECT:
            if seen.checked_s < SUSPECT_DELAY_S:
                again_s = SUSPECT_DELAY_S - seen.checked_s
                return HealthVerdict(Health.UNWATCHED, "checked just now", again_s)
            return HealthVerdict(Health.CHECK, "suspect")
        case EngineState.SERVING | EngineState.STANDBY:
            return _first_stage(seen, limits)
        case _:
            return HealthVerdict(Health.UNWATCHED, f"{seen.state} engines are not probed")


def _within(spent_s: float, limit_s: float, why: str) -> HealthVerdict:
    if spent_s >= limit_s:
        return HealthVerdict(Health.DEAD, why)
    return HealthVerdict(Health.UNWATCHED, "within its limit", limit_s - spent_s)


def _first_stage(seen: HealthObservation, limits: HealthLimits) -> HealthVerdict:
    first_s = limits.first_wait_s - seen.watched_s
    if first_s > 0:
        return HealthVerdict(Health.UNWATCHED, f"up for {seen.watched_s:.3g} s only", first_s)
    due_s = limits.interval_s - min(seen.progress_s, seen.checked_s)
    if due_s > 0:
        return HealthVerdict(Health.ALIVE, f"a sign of life {seen.progress_s:.3g} s ago", due_s)
    return HealthVerdict(Health.CHECK, f"no token progress for {seen.progress_s:.3g} s")


def conclude(
    failures: Sequence[str], silent_s: float, computing: str, limits: HealthLimits
) -> HealthVerdict:
    """Judge an engine after all probes failed and no token arrived. `silent_s` is the time since
    its last sign of life, and `computing` is the result of `computes`."""
    plural = "s" if len(failures) != 1 else ""
    counted = f"{len(failures)} probe{plural} failed: {'; '.join(dict.fromkeys(failures))}"
    if computing and silent_s < limits.busy_s:
        return HealthVerdict(Health.BUSY, f"{counted}; {computing}")
    return HealthVerdict(Health.DEAD, f"no token progress for {silent_s:.3g} s, {counted}")


def computes(before: Readings, after: Readings, elapsed_s: float, *, pass_overdue: bool) -> str:
    """Describe how two readings, `elapsed_s` apart, show that the engine computes, or return ""."""
    found = ""
    for title in before.keys() & after.keys():
        (old, was), (new, now) = before[title], after[title]
        works = new.works != old.works
        # A scheduler that an earlier release has started has no pulse.
        if new.phase in (GENERATE, "starting") and title.startswith("scheduler"):
            if now.children_worked(was, elapsed_s):
                found = "it compiles a kernel"
            elif now.was_runnable(was, elapsed_s) and (works or not pass_overdue):
                found = "its scheduler works on a batch"
        elif new.phase in (DETOKENIZE, SERVE) and not works and (now.stopped or not new.waits):
            return ""  # the scheduler's tokens never arrive
    return found
