"""Decides a job's weight transport before any role is started.

The choice is stored with the job's configuration, so that trainers and serving agree. A kept
session has already made it, because its weight servers are running or not.
"""

from __future__ import annotations

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.session import Session
from torchtitan_rl_ft.weights.server.leftovers import remove_leftovers, user_memory
from torchtitan_rl_ft.weights.transports.choice import TransportChoice, TransportUnavailable, choose

KEY = "rollout.weight_transport"


def reclaim_memory(resolved: Resolved) -> None:
    """Free the shared memory of sessions that were killed as a whole. Call it before `decide`."""
    if resolved.get(KEY) != "disk":
        remove_leftovers(user_memory(resolved.sections.weights.memory_folder))


def decide(
    resolved: Resolved, session: Session, parameters: int | None = None
) -> tuple[Resolved, TransportChoice]:
    """The job with "auto" replaced by a transport, and the reason for it. Raises ConfigError if
    "memory" is configured and cannot be used."""
    wanted, plan = resolved.sections.rollout.weight_transport, JobPlan.of(resolved.sections)
    in_use = session.transport_in_use() if wanted != "disk" else None
    if in_use == "disk":
        reason = f"the kept session {session.folder.id} has no weight servers"
        if wanted == "memory" or plan.on_cluster:
            remedy = f"stop it first, or use {'disk' if plan.on_cluster else 'auto'}"
            raise ConfigError(f"{resolved.where(KEY)}: {reason}: {remedy}")
        choice = TransportChoice("disk", reason)
    elif in_use == "memory":  # no checks: its servers already occupy the memory and the ports
        choice = TransportChoice(
            "memory", f"the kept session {session.folder.id} has weight servers"
        )
    else:
        try:
            choice = choose(resolved, parameters=parameters)
        except TransportUnavailable as e:
            raise ConfigError(like(e, f"{resolved.where(KEY)}: {e}")) from None
    return resolved.with_choice(KEY, choice.transport, choice.reason), choice


def as_written(resolved: Resolved) -> Resolved:
    """For a role that is started by hand: replace "auto" by the transport that the first role of
    the run folder chose. Raises ConfigError."""
    folder = resolved.run_folder
    if resolved.get(KEY) != "auto":
        return resolved
    found = Resolved.read(folder.path, only_to_look=True).get(KEY)
    return resolved.with_choice(KEY, found, f"in {folder.resolved_config}")
