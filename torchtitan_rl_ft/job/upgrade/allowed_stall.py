"""Up to 0.5.0, a time limit that the user had set replaced the learned limit on a stall."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from torchtitan_rl_ft.base.liveness.phase_limits import parse_phase_timeouts
from torchtitan_rl_ft.config.loading.limit_order import (
    INIT,
    PHASE,
    PHASES,
    SILENCE,
    SUM,
    TRAIN,
    seconds,
)

KEY = "recovery.allowed_stall_s"

_HEALTH = [f"rollout.health_check_{name}" for name in ("first_wait", "interval", "timeout")]


def allowed_s(stored: Mapping[str, Any], users: Collection[str]) -> float:
    """The longest stall that a run allowed whose user had set the keys `users`.

    The limit on an engine's start is left out. It only spared an engine that a signal had stopped.
    """
    return float(max(_limits_s(stored, users), default=0))


def _limits_s(stored: Mapping[str, Any], users: Collection[str]) -> Iterator[float]:
    """Yield each limit that the user had set, and that applied to the run."""
    keys = [SILENCE, "rollout.install_timeout_s"]
    if not stored["recovery.calc_ft_timeouts"]:
        keys.append(PHASE)
        if stored["fault_tolerance.ranks_per_group"] > 1:
            keys += INIT, TRAIN
        if stored["fault_tolerance.replica_groups"] > 1:
            keys.append(SUM)
    yield from (seconds(stored.__getitem__, key) for key in keys if key in users)
    if stored["recovery.enable_ft_package"]:
        yield from parse_phase_timeouts(stored[PHASES]).values()
    if any(key in users for key in _HEALTH):
        first_wait_s, interval_s, timeout_s = (stored[key] for key in _HEALTH)
        yield max(first_wait_s, interval_s) + timeout_s
