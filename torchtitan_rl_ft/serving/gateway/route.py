"""Sends one request through the gateway, which chooses the engine."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterable
from typing import Any

import aiohttp

from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.engines.client import EngineClient, EngineTimeout, EngineUnreachable
from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.samples import AnswerInvalid
from torchtitan_rl_ft.serving.gateway.client import GatewayClient

NAME = "gateway"
CHOSEN = "x-smg-routed-worker-id"
OWN_ERROR = "x-smg-error-code"
ROUTING_KEY = "x-smg-routing-key"
BROKEN = "stream_error"
"""The error type with which the gateway ends a stream that the engine broke off."""


class GatewayRoute(EngineClient):
    """Acts as an engine for the router. The response headers show which engine the gateway chose.
    As with any engine, a response from a version older than `version` is rejected."""

    def __init__(
        self,
        http: aiohttp.ClientSession,
        gateway: GatewayClient,
        version_number: int,
        group: EngineGroup,
        engines: Callable[[], Iterable[Engine]],
        unrouted: set[GatewayRoute],
        routing_key: str,
    ) -> None:
        """The route is in `unrouted` while its request runs on an engine that is not known yet."""
        super().__init__(http, gateway.url, NAME)
        self.version, self.group, self._engines = version_number, group, engines
        self.stream_headers |= {**gateway.headers, ROUTING_KEY: routing_key}
        self.gone = asyncio.Event()
        """Set when the chosen engine is retired."""
        self._chosen: Engine | None = None
        self._candidates = list(engines())
        self.engines: list[Engine] = []
        """The engine that got the request, once a response or an error has named it."""
        self._unrouted, self._abandoned = unrouted, ""
        self._samples = 0
        self._engine_at_fault = True
        self._watch: asyncio.Task[None] | None = None

    def abandon(self, reason: str) -> None:
        """Have the router send the request again."""
        self._abandoned = reason
        self.gone.set()

    # The engine interface that the router uses ----------------------------------------------

    @property
    def client(self) -> GatewayRoute:
        return self

    @property
    def reason(self) -> str:
        return self._chosen.reason if self._chosen is not None else self._abandoned

    def begin(self, samples: int) -> None:
        self._samples = samples
        self._unrouted.add(self)

    def end(self, samples: int) -> None:
        self._unrouted.discard(self)
        self._samples -= samples
        if self._watch is not None and not self._samples:
            self._watch.cancel()
        if self._chosen is not None:
            self._chosen.end(samples)

    def made_progress(self, now_s: float) -> None:
        if self._chosen is not None:
            self._chosen.made_progress(now_s)

    def suspect(self, reason: str) -> None:
        """Suspect the engine that answered, or the one that the gateway's error names. A lost
        connection to the gateway itself says nothing about an engine."""
        if not self._engine_at_fault:
            return
        self.engines = self.engines or [e for e in self._candidates if f"{e.client.url}/" in reason]
        for engine in self.engines:
            engine.suspect(reason)

    # Answer ---------------------------------------------------------------------------------

    async def generate(
        self, body: dict[str, Any], take: Callable[[dict[str, Any]], None], timeout_s: float
    ) -> None:
        """Always streams, so that the headers name the engine while it is still working."""
        try:
            await self.stream({**body, "stream": True}, take, timeout_s)
        except _Reported as e:
            raise EngineUnreachable(str(e)) from None
        except EngineTimeout:
            raise
        except EngineUnreachable:
            self._engine_at_fault = False
            raise

    async def _check_headers(self, response: aiohttp.ClientResponse) -> None:
        """Raises EngineUnreachable, AnswerInvalid."""
        if OWN_ERROR in response.headers:
            code = response.headers[OWN_ERROR]
            raise _Reported(f"{NAME}: {code}: {(await response.text())[:300]}")
        url = response.headers.get(CHOSEN, "").rstrip("/")
        chosen = next((e for e in self._engines() if e.client.url == url), None)
        if chosen is None:
            raise AnswerInvalid(f"{NAME}: response from an engine that is not serving: {url!r}")
        self._chosen, self.engines, self.name = chosen, [chosen], chosen.name
        self._unrouted.discard(self)
        chosen.begin(self._samples)
        self._watch = asyncio.create_task(self._until_gone(chosen))

    async def _until_gone(self, chosen: Engine) -> None:
        await chosen.gone.wait()
        self.gone.set()

    def _parse_event(self, event: bytes) -> dict[str, Any]:
        if BROKEN.encode() in event:  # avoids parsing every message twice
            with contextlib.suppress(ValueError, TypeError, AttributeError):
                error = json.loads(event).get("error") or {}
                if error.get("type") == BROKEN:
                    raise _Reported(f"{self.name}: {error.get('message')}")
        return super()._parse_event(event)


class _Reported(EngineUnreachable):
    """The gateway reports that the engine did not answer, or broke off."""
