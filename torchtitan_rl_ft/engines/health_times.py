"""The health-check settings of the configuration."""

from __future__ import annotations

from dataclasses import dataclass, fields

from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.engines.verdict import LONGEST_GPU_PASS_S, LONGEST_PASS_S, HealthLimits


@dataclass(frozen=True)
class HealthTimes:
    """The health-check keys of `[rollout]`. A job that takes over a session brings its own."""

    health_check_first_wait: float
    health_check_interval: float
    health_check_timeout: float
    health_check_failure_threshold: int

    @classmethod
    def of(cls, rollout: RolloutSection) -> HealthTimes:
        return cls(**{f.name: getattr(rollout, f.name) for f in fields(cls)})


def limits_of(rollout: RolloutSection, *, on_cpu: bool) -> HealthLimits:
    return HealthLimits(
        first_wait_s=rollout.health_check_first_wait,
        interval_s=rollout.health_check_interval,
        timeout_s=rollout.health_check_timeout,
        failures=rollout.health_check_failure_threshold,
        start_s=rollout.engine_start_timeout_s,
        install_s=rollout.install_timeout_s,
        pass_s=LONGEST_PASS_S if on_cpu else LONGEST_GPU_PASS_S,
    )
