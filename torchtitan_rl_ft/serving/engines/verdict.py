"""Decides from observations whether an engine is alive. prober.py calls these pure functions.

Each state of an engine has its own time limit:

| state | limit | why |
|---|---|---|
| STARTING | `start_s` | Imports and loading are slow. An exit is noticed separately. |
| STARTING, was up before | `install_s` | An adopted engine only has to answer. |
| STALE | none | It waits for a version that nobody has published yet. |
| INSTALLING | `install_s` each try | This is a backstop for the installer's own limit. |
| PAUSED, DRAINING | none | It is not meant to generate. |
| SERVING, STANDBY | `first_wait_s`, `interval_s`, `timeout_s` | See the stages below. |
| SUSPECT | `timeout_s` | It is checked again and again, until it is cleared or dead. |

An engine that should be generating is judged in three stages:

1. Tokens (`judge`). A token within the last `interval_s` proves that the engine is alive.
2. Probes. Otherwise the prober runs a *check*: it sends `failures` probes one after the other,
   which share the deadline `timeout_s`. One answer, or one token of any request, proves life.
3. Computation (`computes`, `conclude`). If all probes fail, the engine is dead, unless the stall
   watch shows that it is still computing. It may then go `busy_s` without a token, or only
   `pass_s` if its scheduler does nothing but keep a core busy. The watch cannot see an external
   engine, which counts as computing while its count of prefilled tokens grows (`prefills`).

With the default limits, the stall watch (pulses.py) finds a hang before these stages do.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from torchtitan_rl_ft.base.liveness.activity import Activity
from torchtitan_rl_ft.base.liveness.phase_file import PhaseRecord
from torchtitan_rl_ft.base.liveness.pulse import BEAT_S
from torchtitan_rl_ft.base.liveness.stalls import QUIET_S, Part
from torchtitan_rl_ft.models.platform.sglang_pulse import DETOKENIZE, GENERATE, SERVE
from torchtitan_rl_ft.serving.engines.states import EngineState

PROBED = frozenset({EngineState.SERVING, EngineState.STANDBY, EngineState.SUSPECT})
"""The states in which an engine is probed. An engine that is suspended or installs weights cannot
answer a probe, and one that starts has its own time limit."""

BACKSTOP_S = 2.0
"""How long an install may overrun its own time limit before the prober declares the engine dead."""

SUSPECT_DELAY_S = 1.0
"""The time between the end of one check of a suspect engine and the start of the next."""

LONGEST_PASS_S = 300.0
"""The longest time that one forward pass may take. It equals SGLang's own limit
(--watchdog-timeout)."""

LONGEST_GPU_PASS_S = 30.0
"""The longest time that one forward pass may take on a GPU. A scheduler spins while it waits for a
GPU, even a hung one, so CPU time can excuse only a short silence. SGLang prefills in chunks, which
keeps a healthy pass to seconds."""

Readings = Mapping[str, tuple[PhaseRecord, Activity]]
"""The pulse and the kernel's counters of each of an engine's processes, by process title."""


@dataclass(frozen=True)
class HealthLimits:
    """The limits by which engines are judged. health_times.py fills them from `[rollout]`."""

    first_wait_s: float
    """No check is due for this long after an engine has begun or resumed serving."""
    interval_s: float
    """A check is due after this long without a token or another check."""
    timeout_s: float
    """The deadline that all probes of one check share."""
    failures: int = 2
    """The number of probes in a check, all of which must fail."""
    start_s: float = 300.0
    install_s: float = 120.0
    busy_s: float = LONGEST_PASS_S
    """An engine that is still computing is spared for at most this long after its last sign of
    life."""
    pass_s: float = LONGEST_PASS_S
    """The same limit for an engine whose scheduler keeps a core busy, but shows no other work."""
    allowed_stall_s: float = 0.0
    """The stall that the stall watch allows, whatever it has learned."""
    sets_aside: bool = True
    """Whether the job can continue without an engine that stalls. Trainers that take turns with
    it cannot, because they need its memory."""

    @property
    def share_s(self) -> float:
        """The time from the start of one probe of a check to the start of the next."""
        return self.timeout_s / self.failures


@dataclass(frozen=True)
class HealthObservation:
    """What the prober knows about an engine between two checks."""

    state: EngineState
    in_state_s: float
    """The time since the engine entered its current state."""
    watched_s: float
    """The time since the engine came up, or last resumed generation."""
    progress_s: float
    """The time since the engine last sent a token or answered a probe."""
    checked_s: float
    """The time since the last check ended."""
    was_up: bool = False
    """Whether the engine was adopted from an earlier serving role, under which it had finished
    starting."""


class Health(StrEnum):
    """What a verdict says about an engine."""

    UNWATCHED = "unwatched"
    """The engine is not judged in its current state, or not yet."""
    CHECK = "check"
    """Nothing recent proves that the engine is alive, so it must be probed."""
    ALIVE = "alive"
    BUSY = "busy"
    """The engine has answered no probe, but it is still computing."""
    DEAD = "dead"


@dataclass(frozen=True)
class HealthVerdict:
    """The result of judging an engine, with the reason in words."""

    health: Health
    reason: str
    again_s: float = float("inf")
    """The time after which the engine must be judged again, if nothing changes before then."""


def judge(seen: HealthObservation, limits: HealthLimits) -> HealthVerdict:
    """Decide, without a probe, whether an engine is alive, dead, or due for a check.

    `Prober.watch` calls this whenever the engine changes state or the last verdict expires. The
    verdict is DEAD only if a start or an install has exceeded its time limit.
    """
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
    """Return DEAD, for the reason `why`, if the limit is used up. Otherwise say how much time is
    left."""
    if spent_s >= limit_s:
        return HealthVerdict(Health.DEAD, why)
    return HealthVerdict(Health.UNWATCHED, "within its limit", limit_s - spent_s)


def _first_stage(seen: HealthObservation, limits: HealthLimits) -> HealthVerdict:
    """Judge an engine that should be generating by how recently it sent a token or was checked."""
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
    """Decide whether an engine is BUSY or DEAD, after all probes have failed and no token has
    arrived.

    Args:
        failures: The error of each probe.
        silent_s: The time since the engine's last sign of life.
        computing: The result of `computes` or `prefills`. It is empty if the engine does no work.
        limits: Its `busy_s` bounds how long computing excuses the silence.
    """
    plural = "s" if len(failures) != 1 else ""
    distinct_errors = "; ".join(dict.fromkeys(failures))
    failed = f"{len(failures)} probe{plural} failed: {distinct_errors}"
    if computing and silent_s < limits.busy_s:
        return HealthVerdict(Health.BUSY, f"{failed}; {computing}")
    return HealthVerdict(Health.DEAD, f"no token progress for {silent_s:.3g} s, {failed}")


def prefills(before: int | None, after: int | None, probes: int) -> str:
    """Describe the prefill that explains why an external engine has answered no probe, or
    return "".

    Args:
        before: The engine's count of prefilled tokens early in the check, or None if unknown.
        after: The same count at the end of the check.
        probes: The number of probes in the check. Each can add one token to the count, even in an
            engine whose answers never arrive.
    """
    if before is None or after is None or after - before <= probes:
        return ""
    return f"it has prefilled {after - before} tokens meanwhile"


def schedulers_in_batch(readings: Readings) -> list[str]:
    """Return the titles of the schedulers that may be running a batch."""
    # A scheduler that cannot write its pulse stays in the phase "starting".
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
            # Tokens pass through this process, so they would not arrive even if the scheduler
            # computed them.
            return ""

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
