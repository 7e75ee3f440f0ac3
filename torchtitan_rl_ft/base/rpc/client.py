"""Blocking HTTP client for roles without an event loop (trainers, the command line)."""

from __future__ import annotations

import contextlib
import http.client
import json
import ssl
import threading
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Protocol
from urllib.parse import urlsplit

import msgspec

from torchtitan_rl_ft.base.liveness import clock, epochs, progress, pulse
from torchtitan_rl_ft.base.storage import pause

PAUSES_FROM_S = 5.0
"""A deadline of this length starts over after a pause for the storage. A caller with a shorter one
can do without the answer."""

DOWNLOAD_BYTES = 64 << 10
"""A download reports progress after this many bytes."""

_JSON = {"Content-Type": "application/json"}


class Request[Answer](Protocol):
    """The body of a POST, with its route and the type of its answer. A struct that grows with the
    model, and has only finite numbers, also sets `large = True`."""

    @property
    def route(self) -> str: ...

    @property
    def answer(self) -> type[Answer]: ...


class RoleUnreachable(Exception):
    """A role did not answer within the caller's deadline."""


class RoleRefused(Exception):
    """A role answered with an error; `status` is the HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class RoleClient:
    """Sends JSON requests to one role. Requests are retried, so every POST route is idempotent.

    `find_url` is called before each attempt, because a restarted role has a new port.
    """

    def __init__(self, name: str, find_url: Any, token: str, retry_delay_s: float = 0.2) -> None:
        import httpx  # it is slow to import, and many users of this module never make a client

        self._name = name
        self._find_url = find_url
        self._retry_delay_s = retry_delay_s
        self._headers = {"Authorization": f"Bearer {token}", **epochs.own_headers()}
        # Roles talk plain HTTP. The default context would load every CA certificate first.
        trusts_nobody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._http = httpx.Client(headers=self._headers, trust_env=False, verify=trusts_nobody)
        self._transport_errors = httpx.TransportError, http.client.HTTPException, OSError

    def get(self, path: str, *, deadline_s: float, **params: Any) -> Any:
        return self._request("GET", path, deadline_s, self._ask, params=params)

    def download(self, path: str, *, deadline_s: float, body: Any = None) -> memoryview:
        """Get bytes, without a second copy. The deadline ends no transfer that advances. With a
        `body`, the request is a POST."""
        method = "GET" if body is None else "POST"
        return self._request(method, path, deadline_s, self._download, body=body)

    def post(self, path: str, body: dict[str, Any] | msgspec.Struct, *, deadline_s: float) -> Any:
        """A struct is encoded ten times as fast, but NaN and infinity become null."""
        if isinstance(body, msgspec.Struct):
            data = msgspec.json.encode(body)
            return self._request("POST", path, deadline_s, self._ask, content=data, headers=_JSON)
        return self._request("POST", path, deadline_s, self._ask, json=body)

    def _ask(self, method: str, url: str, timeout_s: float, **kwargs: Any) -> Any:
        response = self._http.request(method, url, timeout=timeout_s, **kwargs)
        if not response.is_success:
            raise _refusal(response.status_code, response.content)
        return json.loads(response.content)

    def _download(self, method: str, url: str, timeout_s: float, body: Any) -> memoryview:
        """Read from the socket straight into the result. httpx copies every piece several times,
        which takes about five times the CPU time."""
        import numpy as np  # whose large arrays have huge pages, and so far fewer page faults

        address = urlsplit(url)
        data = None if body is None else msgspec.json.encode(body)
        connection = http.client.HTTPConnection(address.netloc, timeout=timeout_s)
        with contextlib.closing(connection):
            connection.request(method, address.path, data, self._headers | _JSON)
            with connection.getresponse() as response:
                if response.status != HTTPStatus.OK:
                    raise _refusal(response.status, response.read())
                if response.length is None:
                    raise ConnectionError("the response ends in its headers")
                buffer = np.empty(response.length, np.uint8).data
                for start in range(0, len(buffer), DOWNLOAD_BYTES):
                    part = buffer[start : start + DOWNLOAD_BYTES]
                    if response.readinto(part) < len(part):
                        raise ConnectionError("the response ends early")
                    progress.advance()
        return buffer

    def _request(self, *args: Any, **kwargs: Any) -> Any:
        """Requests of other threads, such as heartbeats, must not hide a hang of the main one."""
        is_main = threading.current_thread() is threading.main_thread()
        with pulse.waiting() if is_main else contextlib.nullcontext():
            return self._repeat(*args, **kwargs)

    def _repeat(
        self, method: str, path: str, deadline_s: float, send: Callable[..., Any], **kwargs: Any
    ) -> Any:
        """Retry until the role responds or `deadline_s` has passed.

        Raises RoleUnreachable, or RoleRefused for an error response, which is never retried.
        """
        pauses = deadline_s >= PAUSES_FROM_S and pause.waits()
        now = clock.now if pauses else clock.real
        end = now() + deadline_s
        last = "no address registered"
        while True:
            left = end - now()
            url = self._find_url()
            if url is not None and left > 0:
                try:
                    return send(method, url + path, left, **kwargs)
                except self._transport_errors as e:
                    last = f"{type(e).__name__}: {e}"
            if pauses and pause.cause():
                pause.wait()
                end = now() + deadline_s
            if end - now() <= self._retry_delay_s:
                raise RoleUnreachable(
                    f"{self._name} did not answer {method} {path} within {deadline_s:g} s ({last})"
                )
            clock.sleep(self._retry_delay_s)

    def close(self) -> None:
        self._http.close()


def call[Answer](client: RoleClient, request: Request[Answer], deadline_s: float) -> Answer:
    """Raises RoleUnreachable, RoleRefused."""
    body: Any = request if getattr(request, "large", False) else msgspec.to_builtins(request)
    answer = client.post(request.route, body, deadline_s=deadline_s)
    return msgspec.convert(answer, request.answer)


def _refusal(status: int, content: bytes) -> RoleRefused:
    try:
        return RoleRefused(status, str(json.loads(content)["error"]))
    except (ValueError, KeyError, TypeError):
        return RoleRefused(status, f"status {status}: {content.decode(errors='replace')[:200]}")
