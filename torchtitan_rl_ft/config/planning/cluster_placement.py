"""Spreads a job's replica groups, engines and standbys over the nodes of a cluster.

The goals, in order of priority:

1. Place every role, or else the minimums and as many others as possible, standbys last.
2. Let a replica group span as few nodes as possible.
3. Use as little of avoided nodes as possible.
4. Keep each minimum through the loss of any one node.
5. Keep standbys away from the roles that they replace.
6. Use as little of the head as possible.
7. Put as few roles of one kind on a node as possible, and then as few roles of any kind.

Colocated replica groups run on the devices of the engines on their nodes. They take others only if
kept engines are too scattered for them.

This is bin packing, in which a greedy choice can leave gaps that no role fits. So it is solved as
an integer program, whose variables count the roles of each set on each node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace

from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.config.planning.integer_program import IntegerProgram, Terms
from torchtitan_rl_ft.config.planning.job_plan import Host, JobPlan, Nodes, RoleMinimum, RoleSet

FIT_LIMIT_S = 10.0
GOAL_LIMIT_S = 2.0
"""The solver's time for each later goal, after which its best answer so far is used."""


def spread(plan: JobPlan, hosts: Sequence[Host], kept: Nodes) -> JobPlan | None:
    """Place a job on `hosts`. The engines in `kept` stay. None if not even the minimums fit."""
    found = []
    for span in plan.group_spans:
        candidate = replace(plan.spanning(span), on_cluster=True, hosts=tuple(hosts))
        nodes = _Problem(candidate, kept).solve()
        if nodes is not None:
            found.append(replace(candidate, nodes=nodes))
            if not found[-1].left_out:
                break
    return min(found, key=lambda each: len(each.left_out), default=None)


def single_points_of_failure(plan: JobPlan) -> Iterator[str]:
    """One message for each minimum that the loss of one node would break."""
    nodes = plan.nodes
    for minimum in plan.minimums:
        placed = [set(nodes[role]) for role in minimum.roles if role in nodes]
        load = Counter(node for own in placed for node in own)
        fatal = sorted(node for node, n in load.items() if len(placed) - n < minimum.count)
        if fatal:
            spare = len(minimum.roles) > minimum.count
            yield (
                f"losing node {listed(fatal, 'or')} would leave "
                f"{len(placed) - max(load.values())} of {len(placed)} {minimum.what}, and the job "
                f"needs {minimum.count}; "
                + ("add a node with room for one of them" if spare else f"raise {minimum.more}")
            )


def shortage(plan: JobPlan, hosts: Sequence[Host], kept: Nodes, resource: str) -> str:
    """What the job needs and what the cluster has, for a job that does not fit."""
    wanted: Counter[tuple[int, int]] = Counter()
    for roles in plan.spanning(plan.group_spans[0]).with_devices:
        if roles.group or not plan.colocated:
            wanted[roles.shape] += sum(not kept.get(name) for name in roles.names)
    total = sum(nodes * devices * count for (nodes, devices), count in wanted.items())
    shapes = [
        f"{count} x {nodes * devices}" + (f" over {nodes} nodes" if nodes > 1 else "")
        for (nodes, devices), count in (+wanted).items()
    ]
    beside = " beside those of its kept engines" if kept else ""
    free = listed([f"{host.free} on {host.name}" for host in hosts])
    needs = f"{total} {resource}s{beside} ({', '.join(shapes)})"
    if plan.colocated and plan.trains:
        needs = f"{needs if total else f'the {resource}s of its kept engines'}, shared with "
        needs += f"{plan.trainers.count} x {plan.trainers.ranks} trainer ranks"
        if plan.trainers.ranks > 1:
            needs += (
                f" that divide evenly over {listed(list(map(str, plan.group_spans)), 'or')} node(s)"
            )
    return f"the job needs {needs}, and the cluster has {sum(h.free for h in hosts)} free ({free})"


@dataclass(frozen=True)
class _Counts:
    """The variables of some roles of one set: how many are placed, and how many on each host."""

    roles: RoleSet
    names: Sequence[str]
    devices: int
    """What each takes of a host's free devices."""

    placed: int
    on: list[int]


class _Problem:
    def __init__(self, plan: JobPlan, kept: Nodes) -> None:
        sets, hosts, minimums = plan.with_devices, plan.hosts, plan.minimums
        self._program, self._hosts, self._minimums = IntegerProgram(), hosts, minimums
        self._plan, self._roles = plan, [name for roles in sets for name in roles.names]
        self._index = {host.name: n for n, host in enumerate(hosts)}
        self._kept: dict[str, list[str]] = {}
        self._counts: list[_Counts] = []
        free = [host.free for host in hosts]
        for roles in sets:
            for role in roles.names:
                parts = [node for node in kept.get(role, ()) if node in self._index]
                if len(parts) == roles.nodes:
                    self._kept[role] = parts
                    continue
                for node in parts:  # what is left of an engine is released
                    free[self._index[node]] += roles.ranks_per_node
        for roles in sets:
            self._add_kept(roles, [name for name in roles.names if name in self._kept])
            self._add(roles, [name for name in roles.names if name not in self._kept], free)
        self._unshared: dict[int, int] = {}
        for n, room in enumerate(free):
            held = {c.on[n]: c.devices for c in self._counts if not self._shares(c.roles)}
            if plan.colocated:
                held[self._share(n, room if self._kept else 0)] = 1
            self._program.require(held, upper=room)
        for minimum in minimums:
            self._program.require(self._placed(minimum.roles), lower=minimum.count)

    def solve(self) -> dict[str, list[str]] | None:
        if not self._counts:
            return {}
        program, heads = self._program, [n for n, host in enumerate(self._hosts) if host.head]
        avoided = {n: host.avoided for n, host in enumerate(self._hosts) if host.avoided}
        goals: list[Terms] = [
            self._unshared,
            {c.on[n]: c.devices * weight for c in self._counts for n, weight in avoided.items()},
            {self._broken(minimum): 1 for minimum in self._minimums},
            {shared: 1 for counts in self._counts for shared in self._shared_hosts(counts)},
            {c.on[n]: c.devices for c in self._counts for n in heads},
            {self._peak(minimum.roles): 1 for minimum in self._minimums},
            {self._peak(self._roles): 1},
        ]
        most = {c.placed: -1 if c.roles.standby else -len(self._roles) for c in self._counts}
        program.minimize(most, FIT_LIMIT_S)
        if program.solution is None:
            return None
        for goal in filter(None, goals):
            program.minimize(goal, GOAL_LIMIT_S)
        nodes = self._kept | dict(self._assigned(program.solution))
        return {role: nodes[role] for role in self._roles if role in nodes}

    def _add(self, roles: RoleSet, names: Sequence[str], free: Sequence[int]) -> None:
        if not names:
            return
        program = self._program
        if self._shares(roles):  # kept engines have devices too
            free = [roles.total_ranks] * len(free)
        placed = program.variable(len(names))
        on = [program.variable(min(len(names), room // roles.ranks_per_node)) for room in free]
        program.require(dict.fromkeys(on, 1) | {placed: -roles.nodes}, 0, 0)
        if roles.nodes > 1:  # a host takes at most one part of each role
            for here in on:
                program.require({here: 1, placed: -1}, upper=0)
        self._counts.append(_Counts(roles, names, roles.ranks_per_node, placed, on))

    def _shares(self, roles: RoleSet) -> bool:
        return self._plan.colocated and roles.group is None

    def _share(self, host: int, most: int) -> int:
        """A variable for the devices that a host's replica groups need beyond its engines'."""
        own = self._program.variable(most)
        balance = {
            c.on[host]: c.roles.ranks_per_node * (-1 if self._shares(c.roles) else 1)
            for c in self._counts
        }
        self._program.require(balance | {own: 1}, lower=0)
        self._unshared[own] = 1
        return own

    def _add_kept(self, roles: RoleSet, names: Sequence[str]) -> None:
        if not names:
            return
        load = Counter(self._index[node] for role in names for node in self._kept[role])
        fixed = [len(names), *(load[n] for n in range(len(self._hosts)))]
        placed, *on = (self._program.variable(value, value) for value in fixed)
        self._counts.append(_Counts(roles, names, 0, placed, on))

    def _placed(self, roles: Collection[str]) -> dict[int, int]:
        return {c.placed: 1 for c in self._counts if c.names[0] in roles}

    def _on(self, host: int, roles: Collection[str], factor: int = 1) -> dict[int, int]:
        return {c.on[host]: factor for c in self._counts if c.names[0] in roles}

    def _broken(self, minimum: RoleMinimum) -> int:
        """A variable that is 1 if the loss of some host breaks `minimum`."""
        broken, placed = self._program.variable(1), self._placed(minimum.roles)
        for n in range(len(self._hosts)):
            survivors = placed | self._on(n, minimum.roles, -1)
            self._program.require(survivors | {broken: minimum.count}, lower=minimum.count)
        return broken

    def _shared_hosts(self, standbys: _Counts) -> Iterator[int]:
        """For each host, a variable that is 1 if it has a standby and a role that it replaces."""
        if not standbys.roles.standby:
            return
        program, replaced = self._program, self._plan.replaced_by(standbys.roles).names
        active, spare = len(replaced), len(standbys.names)
        for n, here in enumerate(standbys.on):
            has_active, shared = program.variable(1), program.variable(1)
            program.require(self._on(n, replaced) | {has_active: -active}, upper=0)
            program.require({here: 1, has_active: spare, shared: -spare}, upper=spare)
            yield shared

    def _peak(self, roles: Collection[str]) -> int:
        """A variable that is at least the number of `roles` on any one host."""
        peak = self._program.variable(len(roles))
        for n in range(len(self._hosts)):
            self._program.require(self._on(n, roles) | {peak: -1}, upper=0)
        return peak

    def _assigned(self, solution: Sequence[int]) -> Iterator[tuple[str, list[str]]]:
        """Deal out each set's places like cards, so that no role gets one host twice."""
        for counts in self._counts:
            hosts = zip(self._hosts, counts.on, strict=True)
            places = [host.name for host, here in hosts for _ in range(solution[here])]
            placed = solution[counts.placed]
            for n, role in enumerate(counts.names[:placed]):
                if role not in self._kept:
                    yield role, places[n::placed]
