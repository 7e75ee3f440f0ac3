"""Keys that are accepted for compatibility and have no effect."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class NoEffect:
    reason: str
    equals: str = ""
    """With fault tolerance on, the key must be 0 or equal to this one, and 0 resolves to it."""

    @property
    def help(self) -> str:
        allowed = f" It must be 0 or equal to {self.equals}." if self.equals else ""
        return f"Accepted, no effect: {self.reason}.{allowed}"


NO_EFFECT = {
    "fault_tolerance.group_size": NoEffect(
        "this is TorchTitan's name for the number of replica groups",
        equals="fault_tolerance.replica_groups",
    ),
    # A smaller minimum would form quorums that cannot commit; a larger one would stall groups
    # that can.
    "fault_tolerance.lighthouse_min_replicas": NoEffect(
        "the lighthouse uses the same minimum as the replica groups",
        equals="fault_tolerance.min_replica_size",
    ),
    "rollout.use_fault_tolerance": NoEffect("engines are always health-checked"),
}
