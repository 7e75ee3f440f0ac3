"""One weight server as serving sees it: its supervised process, and the copies that it holds."""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import time
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.engines.shared import Shared
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.run_folder import ProcessId
from torchtitan_rl_ft.supervisor.launchers.base import Process, ProcessSpec
from torchtitan_rl_ft.supervisor.sidecar import Sidecar
from torchtitan_rl_ft.weights.limits import scaled_s
from torchtitan_rl_ft.weights.manifest import Manifest
from torchtitan_rl_ft.weights.server import launch
from torchtitan_rl_ft.weights.server.client import ServerClient, ServerError
from torchtitan_rl_ft.weights.server.leftovers import user_memory
from torchtitan_rl_ft.weights.server.memory import stored_bytes
from torchtitan_rl_ft.weights.server.messages import Copy, Describe, Description, Ping, Request

START_LIMIT_S = 120.0
"""A new process first hashes the copies that it takes over, so this is scaled by their size."""

PING_S = 2.0
SILENT_LIMIT_S = 15.0
EXIT_GRACE_S = 0.2

T = TypeVar("T")


@dataclass(frozen=True)
class ServerSetup:
    """What all weight servers of a session share. Their memory survives a restart of serving for
    as long as the process that `owner` returns is alive."""

    weights: WeightsSection
    session_id: str
    secret: str
    model: Path
    owner: Callable[[], ProcessId]

    @property
    def memory(self) -> Path:
        return user_memory(self.weights.memory_folder) / self.session_id


class WeightServer(Sidecar):
    """`copies` mirrors the process exactly: it is read when a process starts and updated from each
    answer, and a process that fails to answer is replaced."""

    def __init__(self, index: int, setup: ServerSetup, shared: Shared) -> None:
        name = f"relay-{index}"  # the released name, in events, logs and fault plans
        self._setup, self._shared = setup, shared
        super().__init__(
            name,
            f"{name} (weights.holders)",
            shared.process_launcher,
            lambda: shared.folder,
            shared.events,
            lambda: shared.parking,
        )
        self.client: ServerClient | None = None
        """None while the server is down."""

        self.copies: dict[str, Copy] = {}
        """By id, oldest first."""

        self.inherited: dict[str, Manifest] = {}
        """The manifests that the process found at its start, by digest."""

        self.problem = ""
        """Why the last transfer to this server failed, until one succeeds."""

        self._starting_url = self._failure = ""
        self._answered_s = time.monotonic()

    # The process ----------------------------------------------------------------------------

    async def launch(self, log: Path) -> Process:
        (place,) = self.places
        (port,) = await place.free_ports(1)
        setup = self._setup
        folder = str(setup.memory / self.name)
        settings = launch.ServerSettings(
            self.name, port, folder, str(setup.model), setup.owner(), setup.weights
        )
        self._starting_url = settings.url
        spec = ProcessSpec(settings.command, launch.environment(setup.secret), log)
        return await self.launcher.start(place, spec)

    async def monitor(self, process: Process) -> str:
        """Wait for the process to come up, then ping it. Returns why it has to be replaced."""
        client = ServerClient(self._shared.http, self._starting_url, self._setup.secret)
        limit_s = scaled_s(START_LIMIT_S, stored_bytes(self._setup.memory / self.name))
        if (found := await self._describe(client, limit_s)) is None:
            return f"no answer within {limit_s:g} s of its start"
        self.copies = {copy.id: copy for copy, _ in found.copies}
        self.inherited = {copy.digest: manifest for copy, manifest in found.copies}
        self.client, self._answered_s = client, time.monotonic()
        self.ready(client.url)
        self._shared.changes.notify()
        while not await self._shared.changes.wait_until(lambda: self.client is None, PING_S):
            with contextlib.suppress(ServerError):
                await self.call(Ping(), dict, SILENT_LIMIT_S)
        await asyncio.sleep(EXIT_GRACE_S)  # if it has died, its exit is the better reason
        return self._failure

    async def _describe(self, client: ServerClient, limit_s: float) -> Description | None:
        end_s = time.monotonic() + limit_s
        while time.monotonic() < end_s:
            with contextlib.suppress(ServerError):
                return await client.call(Describe(), Description, SILENT_LIMIT_S)
            await asyncio.sleep(0.05)
        return None

    def on_down(self) -> None:
        self.client, self.copies = None, {}
        self._shared.changes.notify()

    @property
    def responsive(self) -> bool:
        """False as soon as a ping is overdue, long before a frozen process is replaced."""
        return self.client is not None and time.monotonic() - self._answered_s < 2 * PING_S

    # Requests -------------------------------------------------------------------------------

    async def call(self, request: Request, answer: type[T], timeout_s: float) -> T:
        """No answer or an internal error has the process replaced. Raises ServerError."""
        if (client := self.client) is None:
            raise ServerError(f"{self.name} is down")
        try:
            result = await client.call(request, answer, timeout_s)
        except ServerError as e:
            if e.status in (0, 500) and self.client is client:
                self._failure = str(e)
                self.on_down()
            raise ServerError(f"{self.name}: {e}", e.status) from e
        self._answered_s = time.monotonic()
        return result

    async def call_across_restarts(
        self, make_request: Callable[[], Request], answer: type[T], timeout_s: float
    ) -> T:
        """Like `call`, but wait for the server to be up, and repeat the request with each new
        process until the server is parked. The caller bounds the wait."""
        while True:
            changes = self._shared.changes
            await changes.wait_until(lambda: bool(self.client) or self.policy.parked, math.inf)
            try:
                return await self.call(make_request(), answer, timeout_s)
            except ServerError as e:
                if e.status or self.policy.parked:
                    raise

    # Copies ---------------------------------------------------------------------------------

    def copies_of(self, digest: str) -> list[Copy]:
        """Newest first. There are several if the same weights were published again."""
        return [copy for copy in reversed(self.copies.values()) if copy.digest == digest]

    def copy_of(self, digest: str) -> Copy | None:
        """The copy with the most chunks."""
        return max(self.copies_of(digest), key=lambda copy: len(copy.chunks), default=None)

    def holds(self, digest: str) -> Copy | None:
        """The complete copy of a manifest, if there is one."""
        return copy if (copy := self.copy_of(digest)) and copy.complete else None

    def record(
        self, copy: Copy, seconds: float = 0.0, bytes_from: Mapping[str, int] | None = None
    ) -> None:
        """Note a copy from an answer. `bytes_from` counts its bytes by origin."""
        known, self.copies[copy.id] = self.copies.get(copy.id), copy
        if copy.complete and bytes_from and not (known and known.complete):
            self._shared.events.emit(
                Kind.FETCH,
                step=copy.version.step,
                subject=self.name,
                seconds=seconds,
                nbytes=sum(bytes_from.values()),
                bytes_from=dict(bytes_from),
            )
        self._shared.changes.notify()

    def drop_except(self, needed: Container[str]) -> list[str]:
        """Forget the copies whose digest is not needed. Their ids go into the next request.
        One copy always stays: freeing it would mean allocating its memory again a step later."""
        dropped = [copy.id for copy in self.copies.values() if copy.digest not in needed]
        dropped = dropped[: len(self.copies) - 1]
        for id in dropped:
            del self.copies[id]
        return dropped

    def to_json(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "url": self.client.url if self.client is not None else None,
            **self.status(),
            "holds": sorted({c.version.step for c in self.copies.values() if c.complete}),
            "problem": self.problem,
        }

    def describe(self) -> dict[str, Any]:
        """The entry in `GET /v1/holders`. Copies are told apart by digest, so none conflicts."""
        held = [
            {
                **copy.version.to_json(),
                "whole": copy.complete,
                "nbytes": copy.nbytes,
                "conflict": False,
                "path": copy.path,
            }
            for copy in self.copies.values()
        ]
        silent_s = round(time.monotonic() - self._answered_s, 3)
        where = {"kind": "relay", "host": socket.gethostname()}
        return {**self.to_json(), **where, "silent_s": silent_s, "held": held}
