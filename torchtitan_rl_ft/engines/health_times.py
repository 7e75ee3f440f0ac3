"""The health-check settings of the configuration."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.engines.verdict import LONGEST_GPU_PASS_S, LONGEST_PASS_S, HealthLimits
from torchtitan_rl_ft.supervisor.hang_limits import EngineTask

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

KEYS = (*EngineTask.SERVE.value, "health_check_failure_threshold")
LIMITS = (*EngineTask.SERVE.value, *EngineTask.START.value, *EngineTask.CHANGE_WEIGHTS.value)


@dataclass(frozen=True)
class HealthTimes:
    """The health-check keys of `[rollout]`. A job that takes over a session brings its own."""

    health_check_first_wait: float
    health_check_interval: float
    health_check_timeout: float
    health_check_failure_threshold: int
    set_keys: tuple[str, ...] = ()
    """The `LIMITS` that the user has set. They apply instead of learned ones."""

    @classmethod
    def of(cls, resolved: Resolved) -> HealthTimes:
        set_keys = tuple(key for key in LIMITS if resolved.origins[f"rollout.{key}"].is_users)
        return cls(**{key: resolved.get(f"rollout.{key}") for key in KEYS}, set_keys=set_keys)

    def applied_to(self, rollout: RolloutSection) -> RolloutSection:
        return replace(rollout, **{key: getattr(self, key) for key in KEYS})


def limits_of(
    rollout: RolloutSection, *, on_cpu: bool, set_keys: tuple[str, ...] = ()
) -> HealthLimits:
    return HealthLimits(
        first_wait_s=rollout.health_check_first_wait,
        interval_s=rollout.health_check_interval,
        timeout_s=rollout.health_check_timeout,
        failures=rollout.health_check_failure_threshold,
        start_s=rollout.engine_start_timeout_s,
        install_s=rollout.install_timeout_s,
        pass_s=LONGEST_PASS_S if on_cpu else LONGEST_GPU_PASS_S,
        set_keys=set_keys,
    )
