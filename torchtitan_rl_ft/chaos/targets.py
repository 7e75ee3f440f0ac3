"""Resolves the target of a fault to a process, at the moment of the injection. It uses only what
any observer can see: events, serving's status and the run folder."""

from __future__ import annotations

import random
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import psutil

from torchtitan_rl_ft.chaos.plan import SOURCE_OF
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.run_folder import ProcessId, RunFolder

WORKER_TITLES = {"scheduler": "sglang::scheduler", "detokenizer": "sglang::detokenizer"}
"""The process titles of SGLang's workers."""

Status = Callable[[], Mapping[str, Any] | None]
"""Returns serving's `/v1/status`, or None if serving does not answer."""


@dataclass(frozen=True)
class Victim:
    """A living process. With `whole_tree` the fault also hits its descendants. `listed` is an
    engine's state in serving's status."""

    name: str
    id: ProcessId
    whole_tree: bool
    listed: str | None = None


class Targets:
    """`names` lists the job's numbered processes, such as engine-0, for `any engine`."""

    def __init__(self, folder: RunFolder, names: Sequence[str], status: Status, seed: int) -> None:
        self._folder, self._names = folder, list(names)
        self._status, self._seed = status, seed
        self._spawned: dict[str, ProcessId] = {}

    def see(self, line: Mapping[str, Any]) -> None:
        """Feed the next line of events.jsonl. Spawn events identify the processes."""
        data = line.get("data", {})
        if line.get("kind") == Kind.SPAWN and "pid" in data and "start_time" in data:
            name = str(data.get("subject", line.get("name")))
            found = ProcessId(int(data["pid"]), float(data["start_time"]))
            if line.get("phase") == "promoted":  # a standby is a group from now on
                self._spawned = {k: v for k, v in self._spawned.items() if v != found}
            self._spawned[name] = found

    def resolve(self, target: str, key: str) -> Victim | None:
        """The process that `target` means now, or None. `any` is drawn from the seed and `key`, so
        equal plans hit equal names."""
        if target.startswith(SOURCE_OF):
            trainer = self.resolve(target.removeprefix(SOURCE_OF), key)
            return self._source(trainer) if trainer is not None else None
        if not target.startswith("any "):
            return self._named(target)
        order = [n for n in self._names if n.startswith(target.removeprefix("any ") + "-")]
        random.Random(f"{self._seed} {key}").shuffle(order)
        found = (self._named(name) for name in order)
        return next((victim for victim in found if victim is not None), None)

    def _named(self, name: str) -> Victim | None:
        base, _, part = name.partition(".")
        if base.startswith("engine-"):
            found, listed = self._engine(base)
        else:
            found, listed = self._role(base), None
        if found is None:
            return None
        if part in WORKER_TITLES:
            worker = titled(process.descendants(found), WORKER_TITLES[part])
            return Victim(name, worker, False, listed) if worker is not None else None
        whole_tree = not part and base.startswith(("engine-", "trainer-", "standby-"))
        return Victim(name, found, whole_tree, listed)

    def _source(self, trainer: Victim) -> Victim | None:
        """The weight server that a rank writes to: number (group + rank) mod their count."""
        group, _, rank = trainer.name.removeprefix("trainer-").partition(".")
        status = self._status() or {}
        known = {*self._spawned, *(server["name"] for server in status.get("relays", []))}
        count = sum(name.startswith("relay-") for name in known)
        found = self._role(f"relay-{(int(group) + int(rank or 0)) % count}") if count else None
        return Victim(f"{SOURCE_OF}{trainer.name}", found, False) if found is not None else None

    def _engine(self, name: str) -> tuple[ProcessId | None, str | None]:
        """Ask serving first: it also knows the engines that it kept from earlier jobs."""
        for engine in (self._status() or {}).get("engines", []):
            if engine.get("name", f"engine-{engine['slot']}") == name and engine.get("pid"):
                found = ProcessId(engine["pid"], engine["start_time"])
                if found.alive():
                    return found, engine["state"]
        return self._living(self._spawned.get(name)), None

    def _role(self, name: str) -> ProcessId | None:
        found = self._living(self._spawned.get(name))
        address = self._folder.role(name)
        if found is None and address is not None and address.host == socket.gethostname():
            found = self._living(ProcessId(address.pid, address.start_time))
        return found

    @staticmethod
    def _living(found: ProcessId | None) -> ProcessId | None:
        return found if found is not None and found.alive() else None


def titled(processes: Iterable[ProcessId], title: str) -> ProcessId | None:
    for found in sorted(processes, key=lambda p: p.pid):
        if " ".join(command_of(found)).startswith(title):
            return found
    return None


def command_of(found: ProcessId) -> list[str]:
    """The command line of a process, or [] if it is gone."""
    try:
        return psutil.Process(found.pid).cmdline()
    except psutil.NoSuchProcess:
        return []
