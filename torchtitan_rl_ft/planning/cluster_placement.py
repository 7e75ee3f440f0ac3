"""Spreads a job's replica groups, engines and standbys over the nodes of a cluster.

The goals, in order of priority:

1. Place every role, or else the minimums and as many others as possible, standbys last.
2. Let a replica group span as few nodes as possible.
3. Keep each minimum through the loss of any one node.
4. Keep standbys away from the roles that they replace.
5. Use as little of the head as possible.
6. Put as few roles of one kind on a node as possible, and then as few roles of any kind.

This is bin packing, in which a greedy choice can leave gaps that no role fits. So it is solved as
an integer program, whose variables count the roles of each pool on each node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.planning import cluster_needs
from torchtitan_rl_ft.planning.cluster_needs import MinimumNeeds, Pool
from torchtitan_rl_ft.planning.integer_program import IntegerProgram, Terms

FIT_LIMIT_S = 10.0
GOAL_LIMIT_S = 2.0
"""The solver's time for each later goal, after which its best answer so far is used."""

Nodes = Mapping[str, Sequence[str]]
"""The names of each role's nodes."""


@dataclass(frozen=True)
class Host:
    name: str
    free: int
    """Devices that nothing holds, not even the engines of a kept serving session."""

    head: bool = False


@dataclass(frozen=True)
class Spread:
    nodes_per_group: int
    nodes: dict[str, list[str]]
    devices: dict[str, int]
    """What each role of the job takes on each of its nodes."""

    @property
    def left_out(self) -> list[str]:
        """The roles for which there is no room."""
        return [role for role in self.devices if role not in self.nodes]


def spread(sections: Sections, hosts: Sequence[Host], kept: Nodes) -> Spread | None:
    """None if not even the job's minimums fit. The engines in `kept` stay where they are."""
    found = []
    for span in cluster_needs.group_spans(sections):
        pools = cluster_needs.pools(sections, span)
        nodes = _Problem(pools, cluster_needs.minimums(sections), hosts, kept).solve()
        if nodes is not None:
            found.append(Spread(span, nodes, {r: p.devices for p in pools for r in p.roles}))
            if not found[-1].left_out:
                break
    return min(found, key=lambda each: len(each.left_out), default=None)


def single_points_of_failure(sections: Sections, nodes: Nodes) -> Iterator[str]:
    """One message for each minimum that the loss of one node would break."""
    for minimum in cluster_needs.minimums(sections):
        placed = [set(nodes[role]) for role in minimum.roles if role in nodes]
        load = Counter(node for own in placed for node in own)
        if fatal := sorted(node for node, n in load.items() if len(placed) - n < minimum.count):
            spare = len(minimum.roles) > minimum.count
            yield (
                f"losing node {listed(fatal, 'or')} would leave "
                f"{len(placed) - max(load.values())} of {len(placed)} {minimum.what}, and the job "
                f"needs {minimum.count}; "
                + ("add a node with room for one of them" if spare else f"raise {minimum.more}")
            )


def shortage(sections: Sections, hosts: Sequence[Host], kept: Nodes, resource: str) -> str:
    """What the job needs and what the cluster has, for a job that does not fit."""
    wanted: Counter[tuple[int, int]] = Counter()
    for pool in cluster_needs.pools(sections, cluster_needs.group_spans(sections)[0]):
        wanted[pool.nodes, pool.devices] += sum(role not in kept for role in pool.roles)
    total = sum(nodes * devices * count for (nodes, devices), count in wanted.items())
    shapes = [
        f"{count} x {nodes * devices}" + (f" over {nodes} nodes" if nodes > 1 else "")
        for (nodes, devices), count in (+wanted).items()
    ]
    beside = " beside those of its kept engines" if kept else ""
    free = listed([f"{host.free} on {host.name}" for host in hosts])
    return (
        f"the job needs {total} {resource}s{beside} ({', '.join(shapes)}), and the cluster has "
        f"{sum(host.free for host in hosts)} free ({free})"
    )


@dataclass(frozen=True)
class _Counts:
    """The variables of one pool: how many of its roles are placed, and how many on each host."""

    pool: Pool
    placed: int
    on: list[int]


class _Problem:
    def __init__(
        self,
        pools: Sequence[Pool],
        minimums: Sequence[MinimumNeeds],
        hosts: Sequence[Host],
        kept: Nodes,
    ) -> None:
        self._program, self._hosts, self._minimums = IntegerProgram(), hosts, minimums
        self._roles = [role for pool in pools for role in pool.roles]
        self._index = {host.name: n for n, host in enumerate(hosts)}
        self._kept: dict[str, list[str]] = {}
        self._counts: list[_Counts] = []
        free = [host.free for host in hosts]
        for pool in pools:
            for role in pool.roles:
                parts = [node for node in kept.get(role, ()) if node in self._index]
                if len(parts) == pool.nodes:
                    self._kept[role] = parts
                    continue
                for node in parts:  # what is left of an engine is released
                    free[self._index[node]] += pool.devices
        for pool in pools:
            self._add_kept(replace(pool, roles=tuple(r for r in pool.roles if r in self._kept)))
            self._add(
                replace(pool, roles=tuple(r for r in pool.roles if r not in self._kept)), free
            )
        for n, room in enumerate(free):
            self._program.require({c.on[n]: c.pool.devices for c in self._counts}, upper=room)
        for minimum in minimums:
            self._program.require(self._placed(minimum.roles), lower=minimum.count)

    def solve(self) -> dict[str, list[str]] | None:
        if not self._counts:
            return {}
        program, heads = self._program, [n for n, host in enumerate(self._hosts) if host.head]
        goals: list[Terms] = [
            {self._broken(minimum): 1 for minimum in self._minimums},
            {shared: 1 for counts in self._counts for shared in self._shared_hosts(counts)},
            {c.on[n]: c.pool.devices for c in self._counts for n in heads},
            {self._peak(minimum.roles): 1 for minimum in self._minimums},
            {self._peak(self._roles): 1},
        ]
        most = {c.placed: -1 if c.pool.replaces else -len(self._roles) for c in self._counts}
        program.minimize(most, FIT_LIMIT_S)
        if program.solution is None:
            return None
        for goal in filter(None, goals):
            program.minimize(goal, GOAL_LIMIT_S)
        nodes = self._kept | dict(self._assigned(program.solution))
        return {role: nodes[role] for role in self._roles if role in nodes}

    def _add(self, pool: Pool, free: Sequence[int]) -> None:
        if not pool.roles:
            return
        program = self._program
        placed = program.variable(len(pool.roles))
        on = [program.variable(min(len(pool.roles), room // pool.devices)) for room in free]
        program.require(dict.fromkeys(on, 1) | {placed: -pool.nodes}, 0, 0)
        if pool.nodes > 1:  # a host takes at most one part of each role
            for here in on:
                program.require({here: 1, placed: -1}, upper=0)
        self._counts.append(_Counts(pool, placed, on))

    def _add_kept(self, pool: Pool) -> None:
        if not pool.roles:
            return
        load = Counter(self._index[node] for role in pool.roles for node in self._kept[role])
        fixed = [len(pool.roles), *(load[n] for n in range(len(self._hosts)))]
        placed, *on = (self._program.variable(value, value) for value in fixed)
        self._counts.append(_Counts(replace(pool, devices=0), placed, on))

    def _placed(self, roles: Collection[str]) -> dict[int, int]:
        return {c.placed: 1 for c in self._counts if c.pool.roles[0] in roles}

    def _on(self, host: int, roles: Collection[str], factor: int = 1) -> dict[int, int]:
        return {c.on[host]: factor for c in self._counts if c.pool.roles[0] in roles}

    def _broken(self, minimum: MinimumNeeds) -> int:
        """A variable that is 1 if the loss of some host breaks `minimum`."""
        broken, placed = self._program.variable(1), self._placed(minimum.roles)
        for n in range(len(self._hosts)):
            survivors = placed | self._on(n, minimum.roles, -1)
            self._program.require(survivors | {broken: minimum.count}, lower=minimum.count)
        return broken

    def _shared_hosts(self, standbys: _Counts) -> Iterator[int]:
        """For each host, a variable that is 1 if it has a standby and a role that it replaces."""
        program, pool = self._program, standbys.pool
        active, spare = len(pool.replaces), len(pool.roles)
        for n, here in enumerate(standbys.on if pool.replaces else ()):
            has_active, shared = program.variable(1), program.variable(1)
            program.require(self._on(n, pool.replaces) | {has_active: -active}, upper=0)
            program.require({here: 1, has_active: spare, shared: -spare}, upper=spare)
            yield shared

    def _peak(self, roles: Collection[str]) -> int:
        """A variable that is at least the number of `roles` on any one host."""
        peak = self._program.variable(len(roles))
        for n in range(len(self._hosts)):
            self._program.require(self._on(n, roles) | {peak: -1}, upper=0)
        return peak

    def _assigned(self, solution: Sequence[int]) -> Iterator[tuple[str, list[str]]]:
        """Deal out each pool's places like cards, so that no role gets one host twice."""
        for counts in self._counts:
            hosts = zip(self._hosts, counts.on, strict=True)
            places = [host.name for host, here in hosts for _ in range(solution[here])]
            placed = solution[counts.placed]
            for n, role in enumerate(counts.pool.roles[:placed]):
                if role not in self._kept:
                    yield role, places[n::placed]
