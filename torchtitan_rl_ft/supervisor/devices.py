"""Tracks which GPUs each replica group and spare standby holds while a job runs."""

from __future__ import annotations

from torchtitan_rl_ft.base.host.gpus import IDLE_BYTES, Gpu, memory_in_use, only
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.supervisor.role_spec import replica_id


class TrainerDevices:
    """A role keeps its GPUs across restarts, unless it moves. On the CPU or a cluster, no role
    holds any."""

    def __init__(self, plan: JobPlan) -> None:
        self.gpus = plan.hosts[0].gpus if plan.hosts and not plan.on_cluster else ()
        names = (name for roles in plan.sets_of("trainer", "standby") for name in roles.names)
        self._held = {name: plan.gpus[name] for name in names if name in plan.gpus}
        self._blocks = [*self._held.values(), *plan.room]
        self._colocated = plan.colocated
        self._shared_by_standbys = plan.warm_trainers > 0
        self.engines_added = False
        """Engines may be starting on the free GPUs."""

    @property
    def free(self) -> list[tuple[Gpu, ...]]:
        """The GPUs that further groups would get. Added engines may be using them."""
        return [block for block in self._blocks if block not in self._held.values()]

    def standby_of(self, group: str) -> str | None:
        """The name of the standby that waits on the group's own GPUs, if the job has such."""
        return f"standby-{replica_id(group)}" if self._shared_by_standbys else None

    def holder(self, role: str) -> str:
        """The role itself, or for such a standby its group."""
        shares = self._shared_by_standbys and role.startswith("standby-")
        return f"trainer-{replica_id(role)}" if shares else role

    def of(self, role: str) -> list[str]:
        """The ids of the role's GPUs."""
        return [gpu.id for gpu in self._held.get(self.holder(role), ())]

    def env(self, role: str) -> dict[str, str]:
        """Hides all GPUs but the role's own. Other roles than trainers see every GPU."""
        own = self._held.get(self.holder(role))
        return only(own) if own else {}

    def left_to_engines(self, more_groups: int) -> list[int]:
        """The positions of the GPUs that no trainer would hold after adding `more_groups`."""
        held = {gpu for block in (*self._held.values(), *self.free[:more_groups]) for gpu in block}
        return [position for position, gpu in enumerate(self.gpus) if gpu not in held]

    def promote(self, standby: str, group: str) -> None:
        """`group` continues on the standby's GPUs, and the next standby gets those that it left. A
        standby that borrows an engine's GPUs has none, so the group keeps its own for a restart."""
        if standby in self._held:
            self._held[group], self._held[standby] = self._held[standby], self._held[group]

    def add(self, group: str) -> None:
        if self.gpus:
            self._held[group] = self.free[0]

    def remove(self, group: str) -> None:
        self._held.pop(group, None)

    def idle(self) -> list[tuple[Gpu, ...]]:
        """The `free` GPUs that nobody uses but colocated engines. Blocks, to ask the driver, and
        leaves out those of which it does not say."""
        if self.engines_added or not (free := self.free):
            return []
        if self._colocated:
            return free
        idle = {use.gpu for use in memory_in_use() if use.used_bytes < IDLE_BYTES}
        return [block for block in free if idle.issuperset(block)]

    def move(self, role: str, to: tuple[Gpu, ...]) -> None:
        """Give `role` other GPUs. Its old ones are handed out last."""
        old, self._held[role] = self._held[role], to
        self._blocks.sort(key=lambda block: block == old)
