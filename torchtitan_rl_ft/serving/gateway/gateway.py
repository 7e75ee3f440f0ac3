"""Supervises an SGLang gateway, and keeps its worker list equal to the serving engines."""

from __future__ import annotations

import asyncio
import os
import secrets
import sys
import uuid
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

import aiohttp

from torchtitan_rl_ft.concurrency.changes import Changes
from torchtitan_rl_ft.concurrency.repeats import Once
from torchtitan_rl_ft.engines.deregistration import DeregistrationFailed
from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.external import EXTERNAL_API_KEY_ENV, external_key
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.run_folder import SECRET_ENV, RunFolder
from torchtitan_rl_ft.serving.gateway.client import GatewayClient, GatewayError
from torchtitan_rl_ft.serving.gateway.process import KEY_ENV
from torchtitan_rl_ft.serving.gateway.route import GatewayRoute
from torchtitan_rl_ft.supervisor.launchers.base import Process, ProcessSpec
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes
from torchtitan_rl_ft.supervisor.sidecar import Sidecar

NAME = "gateway"
START_LIMIT_S = 30.0
CALL_LIMIT_S = 1.5
SETTLE_S = 0.02
"""The gateway applies a change a few milliseconds after it accepts it."""

SETTLE_ROUNDS = 25
RETRY_S = 0.25
AUDIT_S = 1.0
"""How often the list is checked when the engines have not changed."""

SILENT_CALLS = 3
"""The gateway is replaced after this many unanswered calls in a row."""


class GatewayProgram(Protocol):
    """Builds the command line of a gateway from two free ports."""

    def __call__(self, port: int, metrics_port: int) -> list[str]: ...


def smg_program(port: int, metrics_port: int) -> list[str]:
    module = "torchtitan_rl_ft.serving.gateway.process"
    return [sys.executable, "-m", module, str(port), str(metrics_port)]


class Gateway(Sidecar):
    """`wanted` returns the engines that may get requests now, and `engine_key` their key."""

    def __init__(
        self,
        folder: Callable[[], RunFolder],
        events: EventSink,
        http: aiohttp.ClientSession,
        changes: Changes,
        wanted: Callable[[], Iterable[Engine]],
        program: GatewayProgram = smg_program,
        parking: Callable[[], ParkingTimes] = ParkingTimes.of,
        engine_key: Callable[[], str] = secrets.token_urlsafe,
    ) -> None:
        super().__init__(
            NAME, "the gateway (rollout.router)", LocalLauncher(), folder, events, parking
        )
        self._http, self._changes, self._wanted = http, changes, wanted
        self._program, self._engine_key = program, engine_key
        self._unrouted: set[GatewayRoute] = set()
        self._ids: dict[str, str] = {}  # worker ids by URL
        self._ready: set[str] = set()
        self._added: dict[str, float] = {}  # when each pending addition was accepted
        self._once = Once()
        self._silent = self._unsettled = 0
        self._next_client: GatewayClient | None = None
        self.client: GatewayClient | None = None
        """None while the gateway does not answer."""

    def listed_of(self, engines: Iterable[Engine]) -> list[Engine]:
        listed = self.listed
        return [e for e in engines if e.client.url in listed]

    def route(self, listed: Sequence[Engine], prefix: int | None = None) -> GatewayRoute:
        """A route for one request to any engine in `listed`. All of them serve the same version.
        Requests with the same `prefix` get the same engine, until an install empties its cache."""
        assert self.client is not None
        group, version = listed[0].group, listed[0].version or 0
        key = uuid.uuid4().hex if prefix is None else f"{prefix}.{version}"
        return GatewayRoute(
            self._http, self.client, version, group, self._wanted, self._unrouted, key
        )

    @property
    def listed(self) -> set[str]:
        """URLs of the engines that the gateway gives requests to."""
        return self._ready if self.client is not None else set()

    def to_json(self) -> dict[str, Any]:
        return {
            "url": self.client.url if self.client is not None else None,
            **self.status(),
            "listed": sorted(self.listed),
            "known": sorted(self._ids),
        }

    # Process --------------------------------------------------------------------------------

    async def launch(self, log: Path) -> Process:
        (place,) = self.places
        port, metrics_port = await place.free_ports(2)
        # smg passes a request's key on to the engine, so it must be the one that engines need.
        key = external_key(EXTERNAL_API_KEY_ENV) or self._engine_key()
        env = {k: v for k, v in os.environ.items() if k != SECRET_ENV}
        env |= {KEY_ENV: key, "NO_COLOR": "1", "no_proxy": "*", "NO_PROXY": "*"}
        self._next_client = GatewayClient(self._http, f"http://{place.address}:{port}", key)
        return await self.launcher.start(
            place, ProcessSpec(self._program(port, metrics_port), env, log)
        )

    def on_down(self) -> None:
        self.client, self._ids, self._ready, self._added = None, {}, set(), {}
        self._changes.notify()

    # List -----------------------------------------------------------------------------------

    async def monitor(self, process: Process) -> str:
        """Keep the gateway's list equal to `wanted`. Returns why the gateway must be replaced."""
        client = self._next_client
        assert client is not None
        if not await self._wait_until_up(client):
            return f"did not answer within {START_LIMIT_S:g} s"
        self.client, self._silent, self._once = client, 0, Once()
        self.ready(client.url)
        while self._silent < SILENT_CALLS:
            pause_s = await self._reconcile(client)
            if pause_s < AUDIT_S:
                await asyncio.sleep(pause_s)
            else:
                await self._changes.wait_until(self._differs, pause_s)
        return f"{self._silent} calls in a row were not answered"

    def _differs(self) -> bool:
        return self._wanted_urls() != self._ids.keys()

    def _wanted_urls(self) -> set[str]:
        return {e.client.url for e in self._wanted()}

    async def _wait_until_up(self, client: GatewayClient) -> bool:
        deadline = clock.Deadline(START_LIMIT_S)
        while not deadline.expired():
            try:
                await client.workers(CALL_LIMIT_S)
                return True
            except GatewayError:
                await asyncio.sleep(SETTLE_S)
        return False

    async def _reconcile(self, client: GatewayClient) -> float:
        """Correct the gateway's list once. Returns the seconds until the next check."""
        try:
            workers = await client.workers(CALL_LIMIT_S)
        except GatewayError as e:
            self._silent += 1
            self._call_failed("list", str(e))
            return RETRY_S
        self._silent = 0
        self._once.forget("list")
        wanted = self._wanted_urls()
        self._ids = {w.url: w.id for w in workers}
        ready = {w.url for w in workers if w.ready}
        if ready != self._ready:
            self._ready = ready
            self._changes.notify()
        now = clock.now()
        added = self._added.items()
        self._added = {u: at for u, at in added if u not in self._ids and now - at < RETRY_S}
        surplus = self._ids.keys() - wanted
        missing = wanted - self._ids.keys() - self._added.keys()
        tries = [*(self._remove(client, url, self._ids[url]) for url in surplus)]
        tries += [self._add(client, url) for url in missing]
        if tries and not all(await asyncio.gather(*tries)):
            return RETRY_S
        if not tries and ready == wanted:
            self._unsettled = 0
            return AUDIT_S
        self._unsettled += 1
        return SETTLE_S if self._unsettled <= SETTLE_ROUNDS else RETRY_S

    async def forget(self, engine: Engine) -> None:
        """Unlist a retired engine now. Raises DeregistrationFailed; `_reconcile` then retries."""
        try:
            await self._unlist(engine.client.url)
        finally:
            if engine.process.nodes:  # a silent node never closes its connections
                asyncio.get_running_loop().call_later(RETRY_S, self._abandon_unrouted, engine)

    def _abandon_unrouted(self, retired: Engine) -> None:
        for route in self._unrouted:
            route.abandon(f"{retired.name} may have got the request: {retired.reason}")

    async def _unlist(self, url: str) -> None:
        client = self.client
        if client is None or url not in self._ids:
            return
        self._ready.discard(url)
        try:
            await client.remove(self._ids[url], CALL_LIMIT_S)
        except GatewayError as e:
            raise DeregistrationFailed(f"gateway: {e}") from e
        self._ids.pop(url, None)

    async def _remove(self, client: GatewayClient, url: str, worker_id: str) -> bool:
        self._ready.discard(url)
        return await self._try("removed", url, client.remove(worker_id, CALL_LIMIT_S))

    async def _add(self, client: GatewayClient, url: str) -> bool:
        return await self._try("listed", url, self._ask_for(client, url))

    async def _ask_for(self, client: GatewayClient, url: str) -> None:
        if await client.add(url, CALL_LIMIT_S):
            self._added[url] = clock.now()

    async def _try(self, what: str, url: str, call: Any) -> bool:
        try:
            await call
        except GatewayError as e:
            self._call_failed(url, f"{url} was not {what}; retrying: {e}")
            return False
        self._once.forget(url)
        return True

    def _call_failed(self, subject: str, cause: str) -> None:
        """Warn once per subject, until a call for it succeeds again."""
        if self._once.first(subject):
            ev.emit(self._events, ev.Warn, cause=f"gateway: {cause}", subject=NAME)
