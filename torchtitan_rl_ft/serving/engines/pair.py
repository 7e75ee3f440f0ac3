"""Prefill/decode disaggregation: two engines that answer one request together.

Both get the same request at the same time, with a rendezvous: the prefill engine's host and
bootstrap port, and a room, a number unique to the request. The prefill engine processes the prompt
and transfers its KV cache. The decode engine generates, and its response is the one used.
Protocol: `bootstrap_*` of GenerateReqInput in sglang/srt/managers/io_struct.py; room 0 means "none"
in sglang/srt/disaggregation/utils.py.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from typing import Any
from urllib.parse import urlsplit

from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.models.platform.sglang_routes import FIELD
from torchtitan_rl_ft.serving.engines.client import Take
from torchtitan_rl_ft.serving.engines.engine import Engine

LAST_ROOM = 2**63 - 1


class Pair:
    """A prefill and a decode engine that the router treats as one engine."""

    def __init__(self, prefill: Engine, decode: Engine) -> None:
        self._prefill, self._decode = prefill, decode
        self.engines = (prefill, decode)
        self.slot, self.name = decode.slot, f"{prefill.name}+{decode.name}"
        self.group: EngineGroup = decode.group
        self.version = decode.version
        self.client = PairedClient(prefill, decode)
        self.gone = EitherGone(prefill, decode)

    @property
    def in_flight(self) -> int:
        return self._decode.in_flight

    @property
    def reason(self) -> str:
        return self._prefill.reason if self._prefill.gone.is_set() else self._decode.reason

    def begin(self, samples: int) -> None:
        for engine in self.engines:
            engine.begin(samples)

    def end(self, samples: int) -> None:
        for engine in self.engines:
            engine.end(samples)

    def made_progress(self, now_s: float) -> None:
        """A decoded token says nothing about the prefill engine, which may have hung since."""
        self._decode.made_progress(now_s)

    def suspect(self, reason: str) -> None:
        """A failed request does not show which of the two is at fault."""
        self._prefill.suspect(reason)
        self._decode.suspect(reason)


Server = Engine | Pair
"""The target of a request."""


def pairs(ready: Iterable[Engine]) -> list[Pair]:
    """Pair each decode engine in `ready` with the least loaded prefill engine of its unit."""
    ready = list(ready)
    found = []
    for decode in ready:
        if decode.group.role != "decode":
            continue
        halves = [e for e in ready if e.group.role == "prefill" and e.plan.unit == decode.plan.unit]
        if halves:
            found.append(Pair(min(halves, key=lambda e: (e.in_flight, e.slot)), decode))
    return found


class EitherGone:
    """Set when one of two engines is retired."""

    def __init__(self, *engines: Engine) -> None:
        self._events = [e.gone for e in engines]

    def is_set(self) -> bool:
        return any(e.is_set() for e in self._events)

    async def wait(self) -> None:
        waits = [asyncio.create_task(e.wait()) for e in self._events]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()


class PairedClient:
    """Sends each request to both engines."""

    def __init__(self, prefill: Engine, decode: Engine) -> None:
        self._prefill, self._decode = prefill, decode
        self._version = str(prefill.version)
        self._host = urlsplit(prefill.client.url).hostname
        self._port = prefill.process.bootstrap_port

    async def generate(self, body: dict[str, Any], take: Take, timeout_s: float) -> None:
        """Like EngineClient.generate. If one engine fails, the other's request is cancelled."""
        # Without a stream, SGLang fails the whole batch when one of its transfers is aborted.
        body = with_rooms(body, str(self._host), self._port) | {"stream": True}

        routes = _PromptRoutes(take) if body.get("return_routed_experts") else None

        def prefilled(message: dict[str, Any]) -> None:  # the decode engine repeats its token
            self._prefill.made_progress(clock.now())
            if routes is not None:
                routes.prefilled(message)

        def decoded(message: dict[str, Any]) -> None:
            _set_first_version(message["meta_info"], self._version)
            if routes is None:
                take(message)
            else:
                routes.decoded(message)

        prefill = asyncio.create_task(self._prefill.client.generate(body, prefilled, timeout_s))
        decode = asyncio.create_task(self._decode.client.generate(body, decoded, timeout_s))
        try:
            await asyncio.wait({prefill, decode}, return_when=asyncio.FIRST_COMPLETED)
            if not decode.done():
                prefill.result()
            await decode
            if routes is not None and routes.has_waiting_messages:
                await prefill
        finally:
            prefill.cancel()
            decode.cancel()
            await asyncio.gather(prefill, decode, return_exceptions=True)


class _PromptRoutes:
    """Adds the prefill engine's routes to the messages of the decode engine, which knows only those
    of the positions that it has computed itself.

    The two engines answer in any order, so a sample's tokens wait for its prefill's message.
    """

    def __init__(self, take: Take) -> None:
        self._take = take
        self._prefilled: dict[int, bytes] = {}  # by sample: the routes that are still to be added
        self._waiting: dict[int, list[dict[str, Any]]] = {}

    @property
    def has_waiting_messages(self) -> bool:
        return bool(self._waiting)

    def prefilled(self, message: dict[str, Any]) -> None:
        sample = message.get("index", 0)
        self._prefilled.setdefault(sample, message["meta_info"].get(FIELD, b""))
        for waiting in self._waiting.pop(sample, ()):
            self.decoded(waiting)

    def decoded(self, message: dict[str, Any]) -> None:
        sample, meta = message.get("index", 0), message["meta_info"]
        if meta["completion_tokens"] and sample not in self._prefilled:
            self._waiting.setdefault(sample, []).append(message)
            return
        prompt = self._prefilled.get(sample)
        if prompt:
            meta[FIELD], self._prefilled[sample] = prompt + meta.get(FIELD, b""), b""
        self._take(message)


def with_rooms(body: dict[str, Any], host: str, port: int | None) -> dict[str, Any]:
    """`body` with a room for each sample. A request for n samples becomes a batch of n requests,
    because SGLang would give all samples of one request the same room."""
    ids, parameters = body["input_ids"], body["sampling_params"]
    if isinstance(parameters, dict):
        own = {k: v for k, v in parameters.items() if k != "n"}
        n = parameters.get("n", 1)
        ids, parameters = [ids] * n, [own] * n
    n = len(ids)
    return {
        **body,
        "input_ids": ids,
        "sampling_params": parameters,
        "bootstrap_host": [host] * n,
        "bootstrap_port": [port] * n,
        "bootstrap_room": random.SystemRandom().sample(range(1, LAST_ROOM), n),
    }


def _set_first_version(meta: dict[str, Any], version: str) -> None:
    """The prefill engine samples the first token, but the decode engine labels it with its own
    version, which is too new after an install in place. `version` is the oldest possible one."""
    match meta.get("weight_versions"):
        case [{"start": 0, "end": end} as span, *rest] if end:
            first = {"version": version, "start": 0, "end": 1}
            meta["weight_versions"] = [first, {**span, "start": 1}, *rest]
