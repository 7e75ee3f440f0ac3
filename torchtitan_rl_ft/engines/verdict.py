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
from torchtitan_rl_ft.liveness.pulse import BEAT_S
from torchtitan_rl_ft.liveness.stalls import QUIET_S, Part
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
    distinct_errors = "; ".join(dict.fromkeys(failures))
    failed = f"{len(failures)} probe{plural} failed: {distinct_errors}"
    if computing and silent_s < limits.busy_s:
        return HealthVerdict(Health.BUSY, f"{failed}; {computing}")
    return HealthVerdict(Health.DEAD, f"no token progress for {silent_s:.3g} s, {failed}")


def schedulers_in_batch(readings: Readings) -> list[str]:
    """Return the titles of the schedulers that may be running a batch."""
    # A scheduler that an earlier release has started has no pulse, so its phase stays "starting".
    return [
        title
        for title, (record, _) in readings.items()
        if title.startswith("scheduler") and record.phase in (GENERATE, "starting")
    ]


def computes(
    readings: Readings, watched: Mapping[str, Part], check_s: float, *, pass_overdue: bool
) -> str:
    """Describe the work that explains why an engine has answered no probe, or return "".

    The stall watch decides what counts as work. This function only asks whether that work can lead
    to a token: a scheduler must run a batch, and the processes that deliver tokens must not stall.

    Args:
        readings: The engine's processes at the end of the check.
        watched: What the stall watch has measured of each process (`StallWatch.processes_of`).
        check_s: How long the check has lasted.
        pass_overdue: The engine has been silent for longer than one forward pass may take. A
            scheduler that only keeps a core busy then no longer counts as computing.
    """
    # The watch notices a check up to one beat late, and its last look is up to one beat old. It
    # also leaves out waits for a free core. So a little less than `check_s` counts as all of it.
    whole_check_s = max(0.0, 0.9 * check_s - 2 * BEAT_S)

    def stayed_stopped(title: str) -> bool:
        _, activity = readings[title]
        return activity.stopped and watched[title].seen[0].silent_s > whole_check_s

    def stalled(title: str) -> bool:
        return watched[title].stall_s > max(QUIET_S, whole_check_s)

    for title in readings.keys() & watched.keys():
        record, _ = readings[title]
        if record.phase in (DETOKENIZE, SERVE) and (stayed_stopped(title) or stalled(title)):
            return ""  # the scheduler's tokens never arrive

    for title in schedulers_in_batch(readings):
        if title not in watched or stayed_stopped(title):
            continue
        record, _ = readings[title]
        if watched[title].builds:
            return "it compiles a kernel"
        slept = (watched[title].asleep_s or 0.0) > whole_check_s
        works = record.phase == GENERATE and not stalled(title)
        if not slept and (works or not pass_overdue):
            return "its scheduler works on a batch"
    return ""
