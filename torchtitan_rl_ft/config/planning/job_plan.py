"""The plan of a job: which roles it has, their ranks, and their devices and nodes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

from torchtitan_rl_ft.base.host.gpus import Gpu
from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.placement import (
    engine_arguments,
    engine_positions,
    engine_ranks,
)
from torchtitan_rl_ft.config.planning.role_types import ROLE_TYPES, RoleType
from torchtitan_rl_ft.config.sections import EngineGroup, RolloutSection, Sections

Nodes = Mapping[str, Sequence[str]]
"""The names of each role's nodes."""


@dataclass(frozen=True)
class RoleSet:
    """Interchangeable roles, such as all replica groups, or the engines of one group."""

    type: RoleType
    count: int
    ranks: int = 0
    """The devices of each role, over all its nodes."""

    nodes: int = 1
    first: int = 0
    """The number in the first role's name."""

    group: EngineGroup | None = None
    standby: bool = False
    """They wait to replace a replica group, or an engine of their `group`."""

    @property
    def numbers(self) -> range:
        return range(self.first, self.first + self.count)

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(map(self.name, self.numbers))

    def name(self, number: int) -> str:
        return f"{self.type.name}-{number}" if self.type.numbered else self.type.name

    @property
    def ranks_per_node(self) -> int:
        return self.ranks // self.nodes

    @property
    def shape(self) -> tuple[int, int]:
        """The nodes of one role, and its devices on each."""
        return self.nodes, self.ranks_per_node

    @property
    def total_ranks(self) -> int:
        return self.count * self.ranks


@dataclass(frozen=True)
class RoleMinimum:
    """The job runs only while `count` of `roles` do."""

    roles: frozenset[str]
    count: int
    what: str
    """The roles' name in messages."""

    more: str
    """The key that sets the number of these roles."""


@dataclass(frozen=True)
class Host:
    """The one host of a job, or a node of its cluster."""

    name: str
    free: int
    """Devices that nothing holds, not even the engines of a kept serving session."""

    head: bool = False
    gpus: tuple[Gpu, ...] = ()
    """Empty if the job runs on the CPU."""

    memory_bytes: int | None = None
    avoided: int = 0
    """How severe its faults in this run were; 0 if it is not avoided."""


@dataclass(frozen=True)
class JobPlan:
    """A job as it starts. `of` gives its roles. `on_host`, or `cluster_placement.spread`, then
    returns a plan that also has their places."""

    sections: Sections = field(repr=False)
    trains: bool
    generates: bool
    """A job may generate without engines of its own, through external ones."""

    on_cluster: bool
    """Roles with devices run on Ray's nodes, and the others on the head."""

    sets: tuple[RoleSet, ...]
    """In start order. A type that the job lacks has a set of no roles."""

    hosts: tuple[Host, ...] = ()
    nodes: Nodes = field(default_factory=dict)
    """Has each role that holds devices, once it is placed."""

    gpus: Mapping[str, tuple[Gpu, ...]] = field(default_factory=dict)
    """Each role's GPUs on one host. On a cluster, Ray chooses them when the role starts."""

    room: tuple[tuple[Gpu, ...], ...] = ()
    """The GPUs of further replica groups on one host, in the order in which to use them."""

    @classmethod
    def of(cls, sections: Sections, mode: DebugMode | None = None) -> Self:
        """Decide the roles of a job, optionally as if it had another debug `mode`.

        This is cheap and never fails, so the rules that refuse a job can ask too.
        """
        mode = mode or debug_mode(sections.rollout)
        sets = tuple(
            roles if role_type.runs_in(mode) else replace(roles, count=0)
            for role_type in ROLE_TYPES.values()
            for roles in _sets_of(role_type, sections)
        )
        return cls(sections, mode.trains, mode.generates, sections.cluster.on_ray, sets)

    # Roles ----------------------------------------------------------------------------------

    def sets_of(self, *types: str) -> list[RoleSet]:
        return [roles for roles in self.sets if roles.type.name in types]

    def count(self, role_type: str) -> int:
        """How many roles of this type the job starts. Engines include their standbys."""
        return sum(roles.count for roles in self.sets_of(role_type))

    def why_absent(self, role_type: str) -> str:
        """The setting that turns off a type of role, for messages."""
        return ROLE_TYPES[role_type].absent.format(s=self.sections)

    @property
    def trainers(self) -> RoleSet:
        """The replica groups."""
        return self.sets_of("trainer")[0]

    @property
    def engines(self) -> list[RoleSet]:
        """The engines of each group, without standbys."""
        return [roles for roles in self.sets_of("engine") if not roles.standby]

    @property
    def policy_engines(self) -> list[RoleSet]:
        return [roles for roles in self.engines if roles.group and takes_versions(roles.group)]

    @property
    def warm_trainers(self) -> int:
        """The number of standbys that wait on the GPUs of the replica group with their number."""
        return self.count("standby") * self.sections.recovery.warm_trainers

    @property
    def publishes(self) -> bool:
        """Whether trainers send versions to engines."""
        return self.trains and self.generates

    @property
    def publishes_to_memory(self) -> bool:
        """Whether versions go through weight servers. External engines need them on disk."""
        return (
            self.publishes and self.count("relay") > 0 and not self.sections.rollout.external_urls
        )

    def scaled_by(self, what: str) -> RoleSet:
        """The set whose shape more "replica_groups" or "engines" would have."""
        return self.trainers if what == "replica_groups" else self.policy_engines[0]

    def replaced_by(self, standbys: RoleSet) -> RoleSet:
        return next((e for e in self.engines if e.group is standbys.group), self.trainers)

    @property
    def min_trainers(self) -> int:
        ft = self.sections.fault_tolerance
        return ft.min_replica_size if ft.enable else 1

    @property
    def minimums(self) -> list[RoleMinimum]:
        rollout, key = self.sections.rollout, "fault_tolerance.replica_groups"
        groups = frozenset(self.trainers.names)
        found = [RoleMinimum(groups, self.min_trainers, "replica groups", key)]
        key = "engines in rollout.groups" if rollout.groups else "rollout.engines"
        found += [
            RoleMinimum(frozenset(roles.names), 1, f"engines of group {roles.group.name}", key)
            for roles in self.engines
            if roles.group and roles.group.role != "regular"
        ]
        policy = frozenset(name for roles in self.policy_engines for name in roles.names)
        own = rollout.min_engines - len(rollout.external_urls)
        found.append(RoleMinimum(policy, own, "engines", key))
        return [minimum for minimum in found if minimum.roles and minimum.count > 0]

    # Ranks ----------------------------------------------------------------------------------

    @property
    def with_devices(self) -> list[RoleSet]:
        """The sets that must be placed: trainers, and then engines."""
        return sorted((s for s in self.sets if s.total_ranks), key=lambda s: s.group is not None)

    @property
    def active_ranks(self) -> dict[str, int]:
        """The ranks that compute, of all replica groups and of all engines."""
        engines = sum(roles.total_ranks for roles in self.engines)
        return {"trainer": self.trainers.total_ranks, "engine": engines}

    @property
    def ettr_ranks(self) -> dict[str, int]:
        """The weight in ETTR of a replica group and of an engine, and by name that of each engine
        whose size is not that of the policy's first group."""
        usual = self.policy_engines[0].ranks
        others = {n: e.ranks for e in self.sets_of("engine") if e.ranks != usual for n in e.names}
        return {"trainer": self.trainers.ranks, "engine": usual, **others}

    @property
    def standby_ranks(self) -> int:
        return sum(roles.total_ranks for roles in self.sets if roles.standby)

    @property
    def colocated(self) -> bool:
        """Whether trainers use the engines' devices."""
        return self.sections.rollout.placement == "colocated" and self.count("engine") > 0

    @property
    def devices_needed(self) -> int:
        holders = self.sets_of("engine") if self.colocated else self.sets
        return max(sum(roles.total_ranks for roles in holders), self.engine_reach)

    # One host -------------------------------------------------------------------------------

    @property
    def engine_positions(self) -> dict[str, range]:
        """Each engine's indices into the devices of one host."""
        rollout = self.sections.rollout
        return {f"engine-{n}": engine_positions(rollout, n) for n in range(self.count("engine"))}

    @property
    def engine_reach(self) -> int:
        """The devices up to the last engine's. `--base-gpu-id` can leave gaps among them."""
        last = (roles.numbers[-1] for roles in self.sets_of("engine") if roles.count)
        return max((engine_positions(self.sections.rollout, n).stop for n in last), default=0)

    def on_host(self, gpus: Sequence[Gpu], memory_bytes: int | None = None) -> Self:
        """Place a valid job on one host, on its CPU if it has no `gpus`.

        Engines fill the GPUs from the front and trainers from the back. So the engines' GPUs do
        not depend on the trainers' layout, which may change while a serving session is kept, and
        either side can grow into the GPUs between them. Raises ConfigError if there are too few.
        """
        if 0 < len(gpus) < self.devices_needed:
            raise ConfigError(self._too_few(len(gpus)))
        host = Host("", len(gpus), True, tuple(gpus), memory_bytes)
        engines, ranks = self.engine_positions, self.trainers.ranks
        trainers = [name for roles in self.with_devices if not roles.group for name in roles.names]
        nodes = dict.fromkeys([*engines, *trainers], (host.name,))
        placed = replace(self, on_cluster=False, hosts=(host,), nodes=nodes, gpus={}, room=())
        if not gpus:
            return placed
        taken = {position for own in engines.values() for position in own}
        usable = tuple(gpu for n, gpu in enumerate(gpus) if (n in taken) == self.colocated)
        last = len(usable) - ranks
        starts = range(0, last + 1, ranks) if self.colocated else range(last, -1, -ranks)
        blocks = tuple(usable[start : start + ranks] for start in starts)
        held = {name: host.gpus[own.start : own.stop] for name, own in engines.items()}
        held |= dict(zip(trainers, blocks[: len(trainers)], strict=True))
        return replace(placed, gpus=held, room=blocks[len(trainers) :])

    def _too_few(self, available: int) -> str:
        engines = sum(roles.total_ranks for roles in self.sets_of("engine"))
        groups = sum(roles.count for roles in self.with_devices if not roles.group)
        uses = [f"{engines} for engines"] if engines else []
        if groups and not self.colocated:
            uses.append(f"{groups} x {self.trainers.ranks} for replica groups and their standbys")
        if self.engine_reach > engines:
            uses.append(f"--base-gpu-id puts an engine on GPU {self.engine_reach - 1}")
        return (
            f"the job needs {self.devices_needed} GPUs ({', '.join(uses)}) but has {available}: "
            "lower rollout.engines, fault_tolerance.replica_groups or "
            'fault_tolerance.ranks_per_group, set rollout.placement = "colocated", or run on the '
            f"CPU with job.use_gpus = false{layout_hint(self.sections)}"
        )

    # A cluster ------------------------------------------------------------------------------

    @property
    def group_spans(self) -> list[int]:
        """The numbers of nodes that a replica group may span, best first."""
        ranks, given = self.trainers.ranks, self.sections.cluster.nodes_per_group
        return [given] if given else [n for n in range(1, ranks + 1) if ranks % n == 0]

    def spanning(self, nodes_per_group: int) -> Self:
        """The same roles, with each replica group and standby on so many nodes."""
        wide = self.sets_of("trainer", "standby")
        sets = (replace(s, nodes=nodes_per_group) if s in wide else s for s in self.sets)
        return replace(self, sets=tuple(sets))

    @property
    def left_out(self) -> list[str]:
        """The roles for which the hosts have no room."""
        return [n for roles in self.with_devices for n in roles.names if n not in self.nodes]


def layout_hint(sections: Sections) -> str:
    """The end of a message about roles that do not fit."""
    if sections.job.layout == "auto":
        return ""
    return '. With job.layout = "auto", the sizes that you leave out are chosen to fit'


def _sets_of(role_type: RoleType, sections: Sections) -> Iterator[RoleSet]:
    if role_type.name == "engine":
        yield from engine_sets(sections.rollout)
    else:
        count, ranks = int(role_type.count(sections)), role_type.ranks(sections)
        yield RoleSet(role_type, count, ranks, standby=role_type.name == "standby")


def engine_sets(rollout: RolloutSection) -> Iterator[RoleSet]:
    """The engines that serving starts. Standbys belong to the first regular group, and have the
    last numbers."""
    role_type, groups, first = ROLE_TYPES["engine"], engine_groups(rollout), 0
    regular = next((group for group in groups if group.role == "regular"), None)
    for group in groups:
        try:
            ranks = engine_ranks(engine_arguments(rollout, group))
        except ValueError:  # a rule refuses the job
            ranks = 0
        own = RoleSet(role_type, group.engines, ranks, group.nodes_per_engine, first, group)
        yield own
        if group is regular:
            last = sum(each.engines for each in groups)
            yield replace(own, count=rollout.standby_engines, first=last, standby=True)
        first += group.engines
