"""Resolves the target of a fault to a process, at the moment of the injection. It uses only what
any observer can see: events, serving's status, the run folder and the names of processes."""

from __future__ import annotations

import random
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.job.chaos.plan import SOURCE_OF
from torchtitan_rl_ft.supervisor.launchers.base import PlaceLost
from torchtitan_rl_ft.supervisor.launchers.node_calls import NodeCalls
from torchtitan_rl_ft.task.environments.names import PLAYING, STEPPING, find

WORKER_TITLES = {"scheduler": "sglang::scheduler", "detokenizer": "sglang::detokenizer"}
"""The process titles of SGLang's workers."""

Status = Callable[[], Mapping[str, Any] | None]
"""Returns serving's `/v1/status`, or None if serving does not answer."""


Located = tuple[str, ProcessId]
"""A process with its node, which is empty for this host."""


@dataclass(frozen=True)
class Victim:
    """A living process. With `whole_tree` the fault also hits its descendants. `listed` is an
    engine's state in serving's status. `id` is valid on `node`."""

    name: str
    id: ProcessId
    whole_tree: bool
    listed: str | None = None
    node: str = ""


class Targets:
    """Finds the process that a target such as "engine-1" or "any trainer" means now.

    `names` lists the job's numbered processes, for the targets with "any". A kind that it leaves
    out is drawn from the processes that were seen.
    """

    def __init__(
        self,
        folder: RunFolder,
        names: Sequence[str],
        status: Status,
        seed: int,
        nodes: NodeCalls | None = None,
        ranks_per_group: int = 1,
    ) -> None:
        self._folder, self._names = folder, list(names)
        self._status, self._seed, self._ranks_per_group = status, seed, ranks_per_group
        self.nodes = nodes or NodeCalls()
        self._spawned: dict[str, Located] = {}
        self._nodes_of: dict[str, list[str]] = {}

    def see(self, line: Mapping[str, Any]) -> None:
        """Feed the next line of events.jsonl. Spawn events identify the processes."""
        data = line.get("data", {})
        name = str(data.get("subject", line.get("name")))
        if line.get("kind") == Kind.SPAWN and "pid" in data and "start_time" in data:
            self._nodes_of[name] = data.get("nodes") or [""]
            found = self._nodes_of[name][0], ProcessId(int(data["pid"]), float(data["start_time"]))
            if line.get("phase") == "promoted":  # a standby is a group from now on
                self._spawned = {k: v for k, v in self._spawned.items() if v != found}
            self._spawned[name] = found
        elif line.get("kind") == Kind.EXIT and "lost_node" in data:  # nobody would answer there
            self._spawned.pop(name, None)

    def resolve(self, target: str, key: str) -> Victim | None:
        """The process that `target` means now, or None. `any` is drawn from the seed and `key`, so
        equal plans hit equal names."""
        if target.startswith(SOURCE_OF):
            trainer = self.resolve(target.removeprefix(SOURCE_OF), key)
            return self._source(trainer) if trainer is not None else None
        draw = random.Random(f"{self._seed} {key}")
        if target == "environment":  # a worker has the most to lose in the middle of a call
            workers = find(self._folder.path, STEPPING) or find(self._folder.path, PLAYING)
            return Victim(target, draw.choice(workers), False) if workers else None
        if not target.startswith("any "):
            return self._named(target)
        prefix = target.removeprefix("any ") + "-"
        order = [n for n in self._names if n.startswith(prefix)]
        order = order or sorted(n for n in self._spawned if n.startswith(prefix))
        draw.shuffle(order)
        found = (self._named(name) for name in order)
        return next((victim for victim in found if victim is not None), None)

    def _named(self, name: str) -> Victim | None:
        """Find the living process with this name, or the named part of an engine."""
        base, _, part = name.partition(".")
        if base.startswith("engine-"):
            found, listed = self._engine(base)
        else:
            found, listed = self._role(base), None
        if found is None:
            return None
        node, id = found
        if part in WORKER_TITLES:
            worker = self._ask(node, titled_below, id, WORKER_TITLES[part])
            return Victim(name, worker, False, listed, node) if worker is not None else None
        whole_tree = not part and base.startswith(("engine-", "trainer-", "standby-"))
        return Victim(name, id, whole_tree, listed, node)

    def _source(self, trainer: Victim) -> Victim | None:
        """The weight server that a rank writes to: that of its node, and on one host number
        (group + rank) mod their count."""
        group, _, rank = trainer.name.removeprefix("trainer-").partition(".")
        servers = self._weight_servers()
        if trainer.node:
            nodes = self._nodes_of[f"trainer-{group}"]
            node = nodes[int(rank or 0) * len(nodes) // self._ranks_per_group]
            name = next((n for n, server in servers.items() if server.get("node") == node), None)
        else:
            count = sum(name.startswith("relay-") for name in {*self._spawned, *servers})
            name = f"relay-{(int(group) + int(rank or 0)) % count}" if count else None
        found = None if name is None else self._role(name)
        if found is None:
            return None
        return Victim(f"{SOURCE_OF}{trainer.name}", found[1], False, node=found[0])

    def _weight_servers(self) -> dict[str, Mapping[str, Any]]:
        return {server["name"]: server for server in (self._status() or {}).get("relays", [])}

    def _engine(self, name: str) -> tuple[Located | None, str | None]:
        """Find an engine, and its state in serving's status. Serving is asked first, because it
        also knows the engines that it kept from earlier jobs."""
        for engine in (self._status() or {}).get("engines", []):
            named = engine.get("name", f"engine-{engine['slot']}") == name
            found = self._living(_located(engine)) if named else None
            if found:
                return found, engine["state"]
        return self._living(self._spawned.get(name)), None

    def _role(self, name: str) -> Located | None:
        """Find a role by its spawn event, or else by serving's status or its registered address."""
        found = self._living(self._spawned.get(name))
        address = self._folder.role(name)
        if found is None and name.startswith("relay-"):  # it may be kept from an earlier job
            found = self._living(_located(self._weight_servers().get(name, {})))
        if found is None and address is not None and address.host == socket.gethostname():
            found = self._living(("", ProcessId(address.pid, address.start_time)))
        return found

    def _living(self, found: Located | None) -> Located | None:
        return found if found and self._ask(found[0], ProcessId.alive, found[1]) else None

    def _ask[T](self, node: str, function: Callable[..., T], *args: Any) -> T | None:
        """Call a function on a node. Returns None if the node is lost."""
        try:
            return self.nodes.call(node, function, *args)
        except PlaceLost:
            return None


def _located(entry: Mapping[str, Any]) -> Located | None:
    """The process of an engine or a weight server in serving's status."""
    if not entry.get("pid"):
        return None
    return entry.get("node") or "", ProcessId(entry["pid"], entry["start_time"])


def titled_below(root: ProcessId, title: str) -> ProcessId | None:
    return titled(process.descendants(root), title)


def titled(processes: Iterable[ProcessId], title: str) -> ProcessId | None:
    """Return the process with the lowest pid among those whose title starts so."""
    for found in sorted(processes, key=lambda p: p.pid):
        if process.command_line(found.pid).startswith(title):
            return found
    return None
