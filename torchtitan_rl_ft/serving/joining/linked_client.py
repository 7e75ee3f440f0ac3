"""Serving's client for a joined engine. It sends its requests through the engine's link."""

from __future__ import annotations

import asyncio
import itertools
from pathlib import Path
from typing import Any, override

import aiohttp
import msgspec

from torchtitan_rl_ft.base.limits import MAX_BODY_BYTES
from torchtitan_rl_ft.base.rpc.json_body import JsonBody
from torchtitan_rl_ft.serving.engines.client import EngineClient
from torchtitan_rl_ft.serving.engines.errors import ENGINE_ERRORS
from torchtitan_rl_ft.serving.joining.link import Link, Part
from torchtitan_rl_ft.serving.joining.messages import HOLD_ROUTE, VERIFY_ROUTE, Bye, Held
from torchtitan_rl_ft.weights.transports.base import NumberedVersion, TransportFailed


class LinkedClient(EngineClient):
    """It is also the engine's `WeightTransport`, because the worker fetches the weights."""

    def __init__(self, http: aiohttp.ClientSession, link: Link, name: str) -> None:
        super().__init__(http, "", name)
        self._link = link
        self._numbers = itertools.count()
        self._answers: dict[int, _Answer] = {}
        self._held: dict[str, Held] = {}
        self.bye: Bye | None = None
        """Why the link has ended, once it has."""

    async def listen(self) -> Bye:
        """Receive the answers until the link ends."""
        self.bye = await self._link.receive(self._take)
        return self.bye

    @override
    def fence(self) -> None:
        super().fence()
        for answer in list(self._answers.values()):
            answer.fail(self.bye.text if self.bye else "this engine is retired")

    def _take(self, part: Part) -> None:
        answer = self._answers.get(part.exchange)
        if answer is not None:
            answer.take(part)

    @override
    async def _request(
        self, method: str, path: str, payload: JsonBody | None, **options: Any
    ) -> Any:
        number = next(self._numbers)
        answer = self._answers[number] = _Answer(self, number, options["timeout"].total)
        try:
            async with answer.in_time():
                body = b"" if payload is None else payload.take()
                await self._link.send(number, f"{method} {path}", body, last=True)
                del body
                while not answer.status:
                    await answer.more()
        except BaseException:
            self.release(number)
            raise
        return answer

    def release(self, number: int) -> None:
        """If the answer is incomplete, the worker closes its connection to the engine."""
        if not self._answers.pop(number).complete:
            self._link.give_up(number, "no longer needed")

    # Weights --------------------------------------------------------------------------------

    async def hold(self, numbered: NumberedVersion, timeout_s: float = 0.0) -> Held:
        """Wait until the worker has the version, by default for as long as the link lasts."""
        self._held = {}
        digest = numbered.manifest_digest
        answer = await self._json("POST", HOLD_ROUTE, {"digest": digest}, timeout_s=timeout_s)
        with self._parsing("the worker's copy"):
            self._held = {digest: (held := msgspec.convert(answer, Held))}
        return held

    async def fetch(self, numbered: NumberedVersion, deadline_s: float) -> Path:
        """A `hold` lasts for one load."""
        if numbered.manifest_digest not in self._held:
            await self.hold(numbered, deadline_s)
        return Path(self._held.pop(numbered.manifest_digest).path)

    async def verify(self, numbered: NumberedVersion, deadline_s: float) -> None:
        """A worker's damaged copy says nothing about the job's, so this raises only
        TransportFailed."""
        try:
            damaged = await self._json("POST", VERIFY_ROUTE, timeout_s=deadline_s)
        except ENGINE_ERRORS as e:
            raise TransportFailed(str(e)) from e
        if damaged:
            raise TransportFailed(f"{damaged} chunk(s) of the worker's copy were damaged")


class _Answer:
    """The part of aiohttp's `ClientResponse` that `EngineClient` uses, with the same errors."""

    def __init__(self, client: LinkedClient, number: int, timeout_s: float) -> None:
        self._client, self._number = client, number
        self._end_s = asyncio.get_running_loop().time() + timeout_s if timeout_s else None
        self._unread = bytearray()
        self._changed = asyncio.Event()
        self._error = ""
        self.status, self.complete = 0, False

    def take(self, part: Part) -> None:
        if part.head.isdecimal():
            self.status = int(part.head[:3])
        if part.error or not self.status:
            return self.fail(part.error or "the answer has no status")
        if len(self._unread) > MAX_BODY_BYTES:
            return self.fail("the answer is too large")
        self._unread += part.data
        self.complete = part.last
        self._changed.set()

    def fail(self, error: str) -> None:
        self._error = self._error or error
        self._changed.set()

    def in_time(self) -> asyncio.Timeout:
        return asyncio.timeout_at(self._end_s)

    async def more(self) -> None:
        """Wait for the next part. Raises OSError."""
        if self._error:
            raise ConnectionError(self._error)
        self._changed.clear()
        await self._changed.wait()

    @property
    def content(self) -> _Answer:
        return self

    async def read(self, most: int = -1) -> bytes:
        """All of the answer, or up to `most` bytes as soon as there are any."""
        async with self.in_time():
            while not (self.complete or (most > 0 and self._unread)):
                await self.more()
        data = bytes(self._unread if most < 0 else self._unread[:most])
        del self._unread[: len(data)]
        return data

    async def __aenter__(self) -> _Answer:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._client.release(self._number)
