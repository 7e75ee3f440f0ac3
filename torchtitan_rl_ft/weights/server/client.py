"""Sends a request to a weight server."""

from __future__ import annotations

from typing import TypeVar

import aiohttp
import msgspec

from torchtitan_rl_ft.weights.server.messages import Request

T = TypeVar("T")


class ServerError(Exception):
    """A request failed. `status` is the HTTP status, or 0 if there was no answer."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class ServerClient:
    def __init__(self, http: aiohttp.ClientSession, url: str, secret: str) -> None:
        self._http, self.url = http, url
        self._headers = {"Authorization": f"Bearer {secret}"}

    async def call(self, request: Request, answer: type[T], timeout_s: float) -> T:
        """Does not retry. Raises ServerError."""
        try:
            async with self._http.post(
                self.url + request.route,
                data=msgspec.json.encode(request),
                headers=self._headers,
                timeout=aiohttp.ClientTimeout(total=timeout_s),
            ) as response:
                body = await response.read()
            if response.status != 200:
                error = msgspec.json.decode(body, type=dict[str, str]).get("error", "")
                raise ServerError(error, response.status)
            return msgspec.json.decode(body, type=answer)
        except TimeoutError:
            raise ServerError(f"no answer to {request.route} within {timeout_s:g} s") from None
        except (aiohttp.ClientError, msgspec.DecodeError) as e:
            raise ServerError(f"{request.route} failed: {type(e).__name__}: {e}") from e
