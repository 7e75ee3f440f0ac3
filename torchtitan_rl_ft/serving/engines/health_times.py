"""The health-check settings of the configuration."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.serving.engines.verdict import (
    LONGEST_GPU_PASS_S,
    LONGEST_PASS_S,
    HealthLimits,
)

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

KEYS = (
    "health_check_first_wait",
    "health_check_interval",
    "health_check_timeout",
    "health_check_failure_threshold",
)


@dataclass(frozen=True)
class HealthTimes:
    """The keys by which engines are judged. A job that takes over a session brings its own."""

    health_check_first_wait: float
    health_check_interval: float
    health_check_timeout: float
    health_check_failure_threshold: int
    allowed_stall_s: float

    @classmethod
    def of(cls, resolved: Resolved) -> HealthTimes:
        times = {key: resolved.get(f"rollout.{key}") for key in KEYS}
        return cls(**times, allowed_stall_s=resolved.sections.recovery.allowed_stall_s)

    def applied_to(self, rollout: RolloutSection) -> RolloutSection:
        return replace(rollout, **{key: getattr(self, key) for key in KEYS})


def limits_of(
    rollout: RolloutSection, *, on_cpu: bool, allowed_stall_s: float = 0.0
) -> HealthLimits:
    return HealthLimits(
        first_wait_s=rollout.health_check_first_wait,
        interval_s=rollout.health_check_interval,
        timeout_s=rollout.health_check_timeout,
        failures=rollout.health_check_failure_threshold,
        start_s=rollout.engine_start_timeout_s,
        install_s=rollout.install_timeout_s,
        pass_s=LONGEST_PASS_S if on_cpu else LONGEST_GPU_PASS_S,
        allowed_stall_s=allowed_stall_s,
        sets_aside=not rollout.takes_turns,
    )
