"""Sends a request to a weight server."""

from __future__ import annotations

import asyncio
import math

import aiohttp
import msgspec

from torchtitan_rl_ft.weights.manifest import Manifest
from torchtitan_rl_ft.weights.server import messages as m


class ServerError(Exception):
    """A request failed. `status` is the HTTP status, or 0 if there was no answer."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class ServerClient:
    def __init__(self, http: aiohttp.ClientSession, url: str, secret: str) -> None:
        self.http, self.url = http, url
        self.headers = {"Authorization": f"Bearer {secret}"}

    async def call[T](self, request: m.Request, answer: type[T], timeout_s: float) -> T:
        """Sends the request's manifest only if the server lacks it. Does not retry after a failure.
        `timeout_s` may be infinite. Raises ServerError."""
        if isinstance(request, m.Commit | m.Receive) and isinstance(request.manifest, Manifest):
            manifest = request.manifest
            request = msgspec.structs.replace(request, manifest=manifest.digest)
            try:
                return await self.call(request, answer, timeout_s)
            except ServerError as e:
                if e.status != m.UNKNOWN_MANIFEST:
                    raise
            await self.send_manifest(manifest, timeout_s)
        return await self._post(request.route, msgspec.json.encode(request), answer, timeout_s)

    async def send_manifest(self, manifest: Manifest, timeout_s: float) -> None:
        """Raises ServerError."""
        route = m.MANIFEST_ROUTE.format(digest=manifest.digest)
        await self._post(route, manifest.to_bytes(), dict, timeout_s)

    async def _post[T](self, route: str, data: bytes, answer: type[T], timeout_s: float) -> T:
        try:
            async with self.http.post(
                self.url + route,
                data=data,
                headers=self.headers,
                timeout=aiohttp.ClientTimeout(total=None if timeout_s == math.inf else timeout_s),
            ) as response:
                body = await response.read()
            if response.status != 200:
                raise ServerError(error_in(body), response.status)
            if len(body) > m.LARGE_BYTES:
                return await asyncio.to_thread(m.decode_answer, body, answer)
            return m.decode_answer(body, answer)
        except TimeoutError:
            raise ServerError(f"no answer to {route} within {timeout_s:g} s") from None
        except (aiohttp.ClientError, msgspec.DecodeError) as e:
            raise ServerError(f"{route} failed: {type(e).__name__}: {e}") from e


def error_in(body: bytes) -> str:
    try:
        return msgspec.json.decode(body, type=dict[str, str]).get("error", "")
    except msgspec.DecodeError:  # such as the answer to an unknown route
        return body[:200].decode(errors="replace")
