"""How long trainers and rollout wait for colocated engines to release their memory."""

from __future__ import annotations

from torchtitan_rl_ft.config.sections import RolloutSection

POLL_S = 2.0
"""The length of one long poll of `/v1/release`."""


def handover_timeout_s(rollout: RolloutSection) -> float:
    """Enough for an engine to finish its start or install, then to drain, and then to be killed."""
    busy_s = max(rollout.engine_start_timeout_s, 2 * rollout.install_timeout_s)
    return busy_s + rollout.install_timeout_s + rollout.cleanup_timeout
