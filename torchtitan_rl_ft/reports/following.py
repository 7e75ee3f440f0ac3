"""Make the run model of a configured job."""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.events.follower import RunFollower
from torchtitan_rl_ft.events.model import JobRecord, RunModel

DETAIL_S = 2 * 3600.0
"""A report sums up older ETTR details, because a run can last for weeks."""


def follower_of(resolved: Resolved, detail_s: float | None = None) -> RunFollower:
    """A follower of the job's run folder that starts at its snapshot. RunModel has `detail_s`."""
    sections = resolved.sections
    mode = debug_mode(sections.rollout)
    trains, rolls_out = mode is not DebugMode.ROLLOUT_ONLY, mode is not DebugMode.TRAIN_ONLY
    job = JobRecord(
        total_steps=resolved.get("training.steps"),
        groups=sections.fault_tolerance.replica_groups if trains else 0,
        engines=sum(g.engines for g in engine_groups(sections.rollout)) if rolls_out else 0,
        ettr_window_s=sections.observability.ettr_window_s,
        ettr_sample_s=sections.observability.ettr_sample_s,
    )
    late_s = sections.cluster.node_timeout_s if sections.cluster.on_ray else 0.0
    follower = RunFollower(resolved.run_folder, RunModel(job, detail_s=detail_s), late_s)
    follower.restore()
    return follower
