"""Decides which limit on a stall applies: the one that the job has learned, or the user's.

`hang_limit_s` makes that choice for the supervisor's hang detector, for serving's watch of the
engines, and for the limits that the inspector shows. Its argument `allowed_s` comes from
`allowed_for_role_s` or `allowed_for_engine_s`, which say what the user's keys mean for a process.
docs/reference/hangs.md lists those keys under "Setting a limit yourself".
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection
from enum import Enum
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.loading import limit_order
from torchtitan_rl_ft.liveness import stalls
from torchtitan_rl_ft.liveness.phase_file import PhaseRecord
from torchtitan_rl_ft.liveness.phase_limits import PhaseLimits, limits_of

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

STEP_PHASES = ("quorum", "forward_backward", "reduce", "commit", "optimizer")
"""The phases in which other ranks or groups may be waiting for a rank in a collective."""

MIN_SILENCE_S = 30.0
"""`job_limits` does not shorten the limit on missing heartbeats below this."""


class EngineTask(Enum):
    """What an engine is doing. The value lists the keys of `[rollout]` that limit this task."""

    START = ("engine_start_timeout_s",)
    CHANGE_WEIGHTS = ("install_timeout_s",)
    SERVE = ("health_check_first_wait", "health_check_interval", "health_check_timeout")


def hang_limit_s(learned_s: float, allowed_s: float, *, stopped: bool = False) -> float:
    """Return the length from which a stall counts as a hang.

    Args:
        learned_s: The limit that the job has learned for the phase (`stalls.StallLimits`).
        allowed_s: The stall that the user's keys allow, which no learned limit may cut short. It
            is infinite if such a key replaces the learned limit. The fixed limits of
            liveness/phase_limits.py or engines/verdict.py then enforce that key.
        stopped: A signal has stopped the process. That cannot be a long kernel, so the shortest
            limit takes the place of the learned one.
    """
    return max(allowed_s, stalls.SHORTEST_S if stopped else learned_s)


def allowed_for_role_s(resolved: Resolved, record: PhaseRecord, *, silent: bool) -> float:
    """Return the stall that the user's keys allow a trainer rank or another role.

    The result is 0 if no key that the user has set applies, and infinite if one replaces the
    learned limit. `silent` says that the process has also stopped sending heartbeats.
    """

    def is_set(key: str) -> bool:
        return resolved.origins[key].is_users

    wants_learned_limits = resolved.sections.recovery.calc_ft_timeouts
    if {record.key, record.phase} & job_limits(resolved).configured_s.keys():
        return math.inf
    if is_set(limit_order.PHASE) and not wants_learned_limits:
        return math.inf
    if is_set(limit_order.SILENCE) and silent:
        return math.inf
    if silent or wants_learned_limits:
        return 0.0

    # A rank may stall for as long as the user lets its peers wait for it in a collective.
    groups = resolved.sections.fault_tolerance
    keys = []
    if groups.ranks_per_group > 1 and record.rank.isdigit() and not record.settled:
        keys.append(limit_order.INIT)
    if groups.ranks_per_group > 1 and record.phase in STEP_PHASES:
        keys.append(limit_order.TRAIN)
    if groups.replica_groups > 1 and record.phase in STEP_PHASES:
        keys.append(limit_order.SUM)
    return max((limit_order.seconds(resolved.get, key) for key in keys if is_set(key)), default=0.0)


def allowed_for_engine_s(task: EngineTask, set_keys: Collection[str]) -> float:
    """Return infinity if one of the user's `set_keys` limits the engine's task, and otherwise 0."""
    return math.inf if any(key in set_keys for key in task.value) else 0.0


def job_limits(resolved: Resolved, finished: Collection[str] = ()) -> PhaseLimits:
    """Return the fixed limits of the job's roles, which hold beside the learned ones.

    `finished` are the phases that a trainer rank of the run has finished. With
    `recovery.calc_ft_timeouts`, they may take longer than `recovery.phase_timeout_s`.
    """
    recovery, groups = resolved.sections.recovery, resolved.sections.fault_tolerance
    limits = limits_of(recovery, groups)
    if recovery.calc_ft_timeouts:
        limits = dataclasses.replace(limits, lifted=finished)
    if resolved.is_set("recovery.rank_silence_timeout_s"):
        return limits
    # A silent process must be replaced before the processes that wait for it give up.
    shortest_wait_s = min(recovery.batch_wait_timeout_s, groups.quorum_timeout_s)
    silence_s = min(limits.silence_s, max(MIN_SILENCE_S, limit_order.SHARE * shortest_wait_s))
    return dataclasses.replace(limits, silence_s=silence_s)
