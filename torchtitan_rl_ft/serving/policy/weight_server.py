"""One weight server as serving sees it: its supervised process, and the copies that it holds."""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.concurrency.tasks import race
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.liveness.rank_stacks import last_position
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.supervisor.launchers.base import Needs, PlaceLost, Process, ProcessSpec
from torchtitan_rl_ft.supervisor.sidecar import Sidecar
from torchtitan_rl_ft.supervisor.stall_watch import ANSWER_S
from torchtitan_rl_ft.weights.limits import scaled_s
from torchtitan_rl_ft.weights.manifest import Manifest
from torchtitan_rl_ft.weights.server import launch
from torchtitan_rl_ft.weights.server.client import ServerClient, ServerError
from torchtitan_rl_ft.weights.server.leftovers import LINKS, user_memory
from torchtitan_rl_ft.weights.server.messages import Copy, Describe, Description, Ping, Request

NAME_PREFIX = "relay-"
"""Its name in events, logs and fault plans."""

START_LIMIT_S = 120.0
"""A new process first hashes the copies that it takes over, so this is scaled by their size."""

PING_S = 2.0
SILENT_LIMIT_S = 15.0
EXIT_GRACE_S = 0.2


@dataclass(frozen=True)
class ServerSetup:
    """What all weight servers of a session share. On one host, their memory survives a restart of
    serving for as long as the process that `owner` returns is alive. On a cluster, which has a
    `plan`, it lasts as long as each server's place."""

    weights: WeightsSection
    session_id: str
    secret: str
    model: Path
    owner: Callable[[], ProcessId]
    plan: ClusterPlan | None = None

    @property
    def memory(self) -> Path:
        """The same path on every node."""
        return user_memory(self.weights.memory_folder) / self.session_id


class WeightServer(Sidecar):
    """`copies` mirrors the process exactly: it is read when a process starts and updated from each
    answer, and a process that fails to answer is replaced."""

    def __init__(
        self, index: int, setup: ServerSetup, shared: Shared, changes: Changes, node: str = ""
    ) -> None:
        """`changes` is the scope of all servers. One on a cluster's `node` ends with its place."""
        name = f"{NAME_PREFIX}{index}"
        self._setup, self._shared, self.node = setup, shared, node
        self.changes = changes.scope()
        super().__init__(
            name,
            f"{name} on node {node}" if node else f"{name} (weights.holders)",
            shared.process_launcher,
            lambda: shared.folder,
            shared.events,
            lambda: shared.parking,
            Needs(name, on=node or None),
        )
        self.policy.progress = lambda: shared.progress
        self.was_ready = bool(node)  # one bad node must not end serving: its server is parked
        self.has_engines = not node
        """Whether it has to receive every version."""

        self.stop_cause = ""
        """Why it is stopped, unless that is the end of serving."""

        self.client: ServerClient | None = None
        """None while the server is down."""

        self.copies: dict[str, Copy] = {}
        """By id, oldest first."""

        self.problem = ""
        """Why the last transfer to this server failed, until one succeeds."""

        self.answered_s = clock.now()
        self._starting_url = self._failure = self._gone = ""
        self._stored_bytes = 0
        self._down = asyncio.Event()  # replaced for each process

    # The process ----------------------------------------------------------------------------

    async def run(self) -> None:
        try:
            await super().run()
        finally:
            self._gone = self._gone or self.stop_cause or self.last_failure or "it was stopped"
            if self.node:
                self.unpark("removed")
            self._shared.changes.notify()

    async def wait_for_start(self) -> bool:
        lost = any(place.lost for place in self.places)
        return self.wanted and not lost and await super().wait_for_start()

    @property
    def wanted(self) -> bool:
        return not self._gone

    def no_room(self, cause: str) -> None:
        self._gone = f"node {self.node} is not available"
        self._shared.changes.notify()

    async def launch(self, log: Path) -> Process:
        (place,), setup = self.places, self._setup
        folder = setup.memory / self.name
        self._stored_bytes = await place.call(launch.take_over, folder)
        weights, owner = setup.weights, setup.owner()
        if self.node:
            weights = await place.call(launch.for_node, weights, place.address)
            owner = await place.call(launch.this_process)
        (port,) = await place.free_ports(1)
        settings = launch.ServerSettings(
            self.name, port, str(folder), str(setup.model), owner, weights, bool(self.node)
        )
        self._starting_url = settings.url
        env, leaves = launch.environment(setup.secret), [folder, setup.memory / LINKS]
        spec = ProcessSpec(settings.command, env, log, leaves=leaves)
        return await self.launcher.start(place, spec)

    async def monitor(self, process: Process) -> str:
        """Wait for the process to come up, then ping it. Returns why it has to be replaced."""
        client = ServerClient(self._shared.http, self._starting_url, self._setup.secret)
        limit_s = scaled_s(START_LIMIT_S, self._stored_bytes)
        found = await self._describe(client, limit_s)
        if found is None:
            return f"no answer within {limit_s:g} s of its start"
        self.copies = {copy.id: copy for copy, _ in found.copies}
        self.client, self.answered_s, self._down = client, clock.now(), asyncio.Event()
        self.ready(client.url)
        self._shared.changes.notify()
        while not await self.changes.wait_until(lambda: self.client is None, PING_S):
            with contextlib.suppress(ServerError):
                await self.call(Ping(), dict, SILENT_LIMIT_S)
        await asyncio.sleep(EXIT_GRACE_S)  # if it has died, its exit is the better reason
        with contextlib.suppress(PlaceLost, TimeoutError):
            async with asyncio.timeout(ANSWER_S):
                where = await process.place.call(last_position, process.id)
                if where:
                    return f"{self._failure}, at {where}"
        return self._failure

    async def _describe(self, client: ServerClient, limit_s: float) -> Description | None:
        deadline = clock.Deadline(limit_s)
        while not deadline.expired():
            with contextlib.suppress(ServerError):
                return await client.call(Describe(manifests=[]), Description, SILENT_LIMIT_S)
            await asyncio.sleep(0.05)
        return None

    def on_down(self) -> None:
        self.client, self.copies = None, {}
        self._down.set()
        self._shared.changes.notify()

    def exited(self, phase: str, cause: str, returncode: int | None, **fields: Any) -> None:
        super().exited(phase, self.stop_cause or cause, returncode, **fields)

    @property
    def unavailable(self) -> str:
        """Why waiting for the server is pointless, or ""."""
        return self._gone or ("it is parked" if self.policy.parked else "")

    @property
    def restarting(self) -> bool:
        """Whether it is down, and may come back with the copies in its memory."""
        has_memory = not self.node or any(not place.lost for place in self.places)
        return self.client is None and has_memory and not self.unavailable

    @property
    def responsive(self) -> bool:
        """False as soon as a ping is overdue, long before a frozen process is replaced."""
        return self.client is not None and clock.now() - self.answered_s < 2 * PING_S

    # Requests -------------------------------------------------------------------------------

    async def call[T](self, request: Request, answer: type[T], timeout_s: float) -> T:
        """Restart the server if it times out or has an internal error. Raises ServerError."""
        client = self.client
        if client is None:
            raise ServerError(f"{self.name} is down{self._gone and f': {self._gone}'}")
        try:
            result = await race(client.call(request, answer, timeout_s), _fail_at(self._down))
        except ServerError as e:
            if e.status in (0, 500) and self.client is client:
                self._failure = str(e)
                self.on_down()
            raise ServerError(f"{self.name}: {e}", e.status) from e
        self.answered_s = clock.now()
        return result

    async def call_across_restarts[T](
        self, make_request: Callable[[], Request], answer: type[T], timeout_s: float
    ) -> T:
        """Like `call`, but wait for the server to be up, and repeat the request with each new
        process until the server is unavailable. The caller bounds the wait."""
        while True:
            await self.changes.wait_until(lambda: bool(self.client or self.unavailable), math.inf)
            try:
                return await self.call(make_request(), answer, timeout_s)
            except ServerError as e:
                if e.status or self.unavailable:
                    raise

    async def send_manifest(self, manifest: Manifest) -> None:
        """Have the server parse a manifest before a request needs it. If this fails, that request
        sends it again."""
        if self.client is not None:
            with contextlib.suppress(ServerError):
                await self.client.send_manifest(manifest, SILENT_LIMIT_S)

    async def manifest_of(self, copy: Copy) -> Manifest | None:
        """None if the server has failed, or has dropped the copy meanwhile."""
        limit_s = scaled_s(SILENT_LIMIT_S, copy.nbytes)
        with contextlib.suppress(ServerError):
            found = await self.call(Describe([copy.digest]), Description, limit_s)
            for _, manifest in found.copies:
                if manifest is not None:
                    return await asyncio.to_thread(manifest.prepared)
        return None

    # Copies ---------------------------------------------------------------------------------

    def copies_of(self, digest: str) -> list[Copy]:
        """Newest first. There are several if the same weights were published again."""
        return [copy for copy in reversed(self.copies.values()) if copy.digest == digest]

    def copy_of(self, digest: str) -> Copy | None:
        """The copy with the most chunks."""
        return max(self.copies_of(digest), key=lambda copy: len(copy.chunks), default=None)

    def holds(self, digest: str) -> Copy | None:
        """The complete copy of a manifest, if there is one."""
        copy = self.copy_of(digest)
        return copy if copy and copy.complete else None

    def record(
        self,
        copy: Copy,
        seconds: float = 0.0,
        bytes_from: Mapping[str, int] | None = None,
        wire_bytes: int = 0,
    ) -> None:
        """Note a copy from an answer. `bytes_from` counts its bytes by origin, and `wire_bytes` is
        what they took on the network."""
        known, self.copies[copy.id] = self.copies.get(copy.id), copy
        if copy.complete and bytes_from and not (known and known.complete):
            ev.emit(
                self,
                ev.Fetch,
                step=copy.version.step,
                seconds=seconds,
                nbytes=sum(bytes_from.values()),
                bytes_from=dict(bytes_from),
                wire_bytes=wire_bytes,
            )
        self.changes.notify()

    def drop_except(self, needed: Container[str], keep: int = 1) -> list[str]:
        """Forget the copies whose digest is not needed. Their ids go into the next request.
        `keep` copies always stay: their memory would have to be allocated again a step later."""
        dropped = [copy.id for copy in self.copies.values() if copy.digest not in needed]
        dropped = dropped[: max(0, len(self.copies) - keep)]
        for id in dropped:
            del self.copies[id]
        return dropped

    def to_json(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "node": self.node,
            "url": self.client.url if self.client is not None else None,
            **self.status(),
            "holds": sorted({c.version.step for c in self.copies.values() if c.complete}),
            "problem": self.problem,
        }

    def describe(self) -> dict[str, Any]:
        """The entry in `GET /v1/holders`."""
        held = [
            {
                **copy.version.to_json(),
                "whole": copy.complete,
                "nbytes": copy.nbytes,
                "path": copy.path,
            }
            for copy in self.copies.values()
        ]
        silent_s = round(clock.now() - self.answered_s, 3)
        host = self.node or socket.gethostname()
        return {**self.to_json(), "host": host, "silent_s": silent_s, "held": held}


async def _fail_at(down: asyncio.Event) -> NoReturn:
    """A lost node does not close its connections, so its requests would run into their limits."""
    await down.wait()
    raise ServerError("it went down before it answered")
