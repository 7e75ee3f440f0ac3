"""What a job needs of a cluster: its roles by shape, and how many must outlast a node."""

from __future__ import annotations

from dataclasses import dataclass

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.groups import engine_groups, slot_groups, takes_versions
from torchtitan_rl_ft.config.sections import EngineGroup, Sections
from torchtitan_rl_ft.planning.placement import engine_arguments, engine_ranks, trainer_names


@dataclass(frozen=True)
class Pool:
    """Roles that are interchangeable. Each takes `devices` on each of `nodes` different nodes."""

    roles: tuple[str, ...]
    nodes: int
    devices: int
    replaces: tuple[str, ...] = ()
    """Set if the roles are standbys."""


@dataclass(frozen=True)
class MinimumNeeds:
    """The job runs only while `count` of `roles` do."""

    roles: frozenset[str]
    count: int
    what: str
    """The roles' name in messages."""

    more: str
    """The key that sets the number of these roles."""


def group_spans(sections: Sections) -> list[int]:
    """The numbers of nodes that a replica group may span, best first."""
    ranks, given = sections.fault_tolerance.ranks_per_group, sections.cluster.nodes_per_group
    return [given] if given else [n for n in range(1, ranks + 1) if ranks % n == 0]


def pools(sections: Sections, nodes_per_group: int) -> list[Pool]:
    names, shape = trainer_names(sections), shape_of(sections, nodes_per_group, "replica_groups")
    groups = _replica_groups(sections)
    found = [Pool(groups, *shape), Pool(tuple(names[len(groups) :]), *shape, replaces=groups)]
    for group in engine_groups(sections.rollout):
        shape, engines = _engine_shape(sections, group), _engines(sections, group)
        active, standbys = engines[: group.engines], engines[group.engines :]
        found += [Pool(active, *shape), Pool(standbys, *shape, replaces=active)]
    return [pool for pool in found if pool.roles]


def shape_of(sections: Sections, nodes_per_group: int, what: str) -> tuple[int, int]:
    """The nodes of one of the "replica_groups" or policy "engines", and its devices on each."""
    if what == "replica_groups":
        return nodes_per_group, sections.fault_tolerance.ranks_per_group // nodes_per_group
    return _engine_shape(sections, next(filter(takes_versions, engine_groups(sections.rollout))))


def _engine_shape(sections: Sections, group: EngineGroup) -> tuple[int, int]:
    nodes = group.nodes_per_engine
    return nodes, engine_ranks(engine_arguments(sections.rollout, group)) // nodes


def minimums(sections: Sections) -> list[MinimumNeeds]:
    rollout, ft = sections.rollout, sections.fault_tolerance
    groups, least = frozenset(_replica_groups(sections)), ft.min_replica_size if ft.enable else 1
    found = [MinimumNeeds(groups, least, "replica groups", "fault_tolerance.replica_groups")]
    more = "engines in rollout.groups" if rollout.groups else "rollout.engines"
    policy: frozenset[str] = frozenset()
    for group in engine_groups(rollout):
        engines = frozenset(_engines(sections, group)[: group.engines])
        if takes_versions(group):
            policy |= engines
        if group.role != "regular":
            found.append(MinimumNeeds(engines, 1, f"engines of group {group.name}", more))
    found.append(
        MinimumNeeds(policy, rollout.min_engines - len(rollout.external_urls), "engines", more)
    )
    return [minimum for minimum in found if minimum.roles and minimum.count > 0]


def _replica_groups(sections: Sections) -> tuple[str, ...]:
    return tuple(trainer_names(sections)[: sections.fault_tolerance.replica_groups])


def _engines(sections: Sections, group: EngineGroup) -> tuple[str, ...]:
    """With the group's standby engines, which come last."""
    if debug_mode(sections.rollout) is DebugMode.TRAIN_ONLY:
        return ()
    slots = enumerate(slot_groups(sections.rollout))
    return tuple(f"engine-{slot}" for slot, own in slots if own.name == group.name)
