"""The HTTP server of one episode. It holds each request until the model has replied."""

from __future__ import annotations

import contextlib
import hashlib
import io
import itertools
import json
import math
import os
import secrets
import socket
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler
from typing import Any, NamedTuple

from torchtitan_rl_ft.base.limits import (
    BODY_TOO_LARGE,
    MAX_BODY_BYTES,
    MAX_HEADER_BYTES,
    MAX_OPEN_REQUESTS,
    MAX_SILENCE_S,
    TOO_DEEP,
    is_too_deep,
)
from torchtitan_rl_ft.task.environments import anthropic_format
from torchtitan_rl_ft.task.environments.asides import Asides
from torchtitan_rl_ft.task.environments.asking import Asking
from torchtitan_rl_ft.task.environments.exchanges import Attempt, Exchanges
from torchtitan_rl_ft.task.environments.openai_format import (
    MODEL,
    Answer,
    Json,
    Refusal,
    Request,
    completion,
    loads,
)
from torchtitan_rl_ft.task.environments.responses_format import Responses

HOST = "127.0.0.1"
CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
COUNT = f"{MESSAGES}/count_tokens"
WRONG_KEY = Refusal("invalid_api_key", "use the api_key of a running episode", 401)
STALLED = Refusal(
    "request_timeout", f"the body has paused for {MAX_SILENCE_S:g} s: send it again", 408
)


class _Format(NamedTuple):
    as_chat: Callable[[Json], Json]
    write: Callable[[Json, Answer], str]


def inbox(port: int, api_key: bytes) -> str:
    """The Unix socket at which an endpoint takes connections from the gate. Everyone on the host
    can list such names, so it must not show the key."""
    return f"\0torchtitan-episode-{port}-{hashlib.sha256(api_key).hexdigest()}"


class Endpoint:
    def __init__(self, settings: Asking) -> None:
        """Without a gate in `settings`, this listens on a port of loopback."""
        self.api_key, gate = secrets.token_hex(24), settings.gate
        self._has_gate, self.closed = bool(gate), False
        if gate:
            self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            self._listener.bind(inbox(int(gate.rpartition(":")[2]), self.api_key.encode()))
            self._listener.listen()
        else:
            self._listener = socket.create_server((HOST, 0))
        self._listener.settimeout(None)
        address = gate or f"{HOST}:{self._listener.getsockname()[1]}"
        _bypass_proxies(address.rpartition(":")[0].strip("[]"))
        self.base_url = f"http://{address}/v1"
        self.exchanges, responses = Exchanges(), Responses()
        self.asides = Asides(settings, self.exchanges)
        self.formats = {
            CHAT: _Format(lambda body: body, completion),
            RESPONSES: _Format(responses.as_chat, responses.write),
            MESSAGES: _Format(anthropic_format.as_request, anthropic_format.write),
            COUNT: _Format(anthropic_format.as_chat, anthropic_format.write),
        }
        self.places = threading.Semaphore(MAX_OPEN_REQUESTS)
        threading.Thread(target=self._accept, name="endpoint", daemon=True).start()

    def end_requests(self) -> None:
        """Refuse the requests that wait, and all later ones."""
        self.exchanges.end()
        self.asides.end()

    def close(self) -> None:
        """The key opens nothing from now on."""
        self.closed = True
        self._listener.shutdown(socket.SHUT_RDWR)  # ends `_accept`

    def _accept(self) -> None:
        with self._listener:
            for number in itertools.count():
                try:
                    connection, _ = self._listener.accept()
                except OSError as e:  # the agent must not score this as a wrong answer
                    reason = f"cannot accept a connection: {e}"
                    return self.exchanges.refuse(Refusal("server_error", reason))
                threading.Thread(target=self._serve, args=(connection, number), daemon=True).start()

    def _serve(self, connection: socket.socket, number: int) -> None:
        with contextlib.suppress(OSError):
            connection, start = _from_gate(connection) if self._has_gate else (connection, b"")
            with connection:
                connection.settimeout(MAX_SILENCE_S)
                _Handler(connection, number, start, self)
                connection.shutdown(socket.SHUT_RDWR)  # a fork of the agent may hold it too


def _from_gate(line: socket.socket) -> tuple[socket.socket, bytes]:
    """A client's connection, and what the gate has read from it. Raises OSError."""
    with line:
        line.settimeout(None)
        start, descriptors, *_ = socket.recv_fds(line, MAX_HEADER_BYTES, 1)
    if not descriptors:
        raise ConnectionResetError
    os.set_inheritable(descriptors[0], False)
    return socket.socket(fileno=descriptors[0]), start


class _Received(io.RawIOBase):
    """The bytes of a connection whose `start` has already been read."""

    def __init__(self, connection: socket.socket, start: bytes) -> None:
        self._connection, self._start = connection, io.BytesIO(start)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._start.readinto(buffer) or self._connection.recv_into(buffer)


class _Handler(BaseHTTPRequestHandler):
    """Answers the one request of a connection."""

    server: Any
    wbufsize = -1  # the headers and the body of a short answer then leave in one write

    def __init__(self, connection: socket.socket, number: int, start: bytes, endpoint: Any) -> None:
        self._number, self._start = number, start
        super().__init__(connection, (HOST, number), endpoint)

    def setup(self) -> None:
        super().setup()
        if self._start:
            self.rfile.close()
            self.rfile = io.BufferedReader(_Received(self.connection, self._start))

    @property
    def _route(self) -> str:
        """Anthropic's clients add their own /v1 to `base_url`."""
        return self.path.partition("?")[0].replace("/v1/v1/", "/v1/", 1)

    def do_GET(self) -> None:
        if not self._authorize():
            return
        fields = {"object": "model", "created": 0, "owned_by": "torchtitan"}
        models = [{"id": name, **fields} for name in (MODEL, *self.server.asides.groups)]
        pages = {f"/v1/models/{each['id']}": each for each in models}
        pages["/v1/models"] = {"object": "list", "data": models}
        page = pages.get(self._route)
        if page:
            self._send(200, json.dumps(page))
        else:
            self._fail(Refusal("unsupported_route", f"there is no {self.path}", 404))

    def do_POST(self) -> None:
        if not self._authorize():
            return
        has_place = self.server.places.acquire(blocking=False)
        try:
            if not has_place:
                reason = (
                    f"an episode may have {MAX_OPEN_REQUESTS} open requests: send fewer at once"
                )
                raise Refusal("too_many_requests", reason)
            self._answer(self._read())
        except TimeoutError:  # clients send such a request again, so the episode goes on
            self._fail(STALLED)
        except Refusal as refusal:
            self.server.exchanges.refuse(refusal)
            self._fail(refusal)
        finally:
            if has_place:
                self.server.places.release()

    def _answer(self, data: bytes) -> None:
        form = self.server.formats.get(self._route)
        if form is None:
            reason = f"use {CHAT}, {RESPONSES} or {MESSAGES}, not {self._route}"
            raise Refusal("unsupported_route", reason, 404)
        try:
            if is_too_deep(body := loads(data)):
                raise Refusal("invalid_request", f"the request is {TOO_DEEP}")
            request = Request.parse(form.as_chat(body))
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as e:
            reason = f"send JSON with messages and function tools ({type(e).__name__}: {e})"
            raise Refusal("invalid_request", reason) from e
        asides = self.server.asides
        group = asides.group_of(body)
        if self._route == COUNT:
            return self._send(200, json.dumps({"input_tokens": asides.count(group, request)}))
        retries, timeout_s = self._stated("Retry-Count", 0), self._stated("Read-Timeout", math.inf)
        attempt = Attempt(self.connection, self._number, retries, timeout_s)
        if group:
            answer = asides.complete(group, request, body, attempt)
        else:
            answer = self.server.exchanges.complete(request, attempt)
        kind = "text/event-stream" if body.get("stream") else "application/json"
        return self._send(200, form.write(body, answer), kind)

    def _stated(self, name: str, default: float) -> float:
        """A number that OpenAI's and Anthropic's clients send about themselves."""
        try:
            return float(self.headers.get(f"X-Stainless-{name}", default))
        except ValueError:
            return default

    def _read(self) -> bytes:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal():
            raise Refusal("invalid_request", "send a Content-Length header")
        if len(length) > 20 or int(length) > MAX_BODY_BYTES:
            raise Refusal("invalid_request", BODY_TOO_LARGE, 413)
        data = self.rfile.read(int(length))
        self.connection.settimeout(None)
        if len(data) < int(length):
            raise ConnectionResetError
        return data

    def _authorize(self) -> bool:
        key = self.server.api_key
        for header, expected in (("Authorization", f"Bearer {key}"), ("X-Api-Key", key)):
            sent = self.headers.get(header, "").encode()
            if secrets.compare_digest(sent, expected.encode()) and not self.server.closed:
                return True
        self._fail(WRONG_KEY)
        return False

    def _fail(self, refusal: Refusal) -> None:
        is_anthropic = self._route.startswith(MESSAGES)
        body = anthropic_format.error(refusal) if is_anthropic else refusal.body()
        self._send(refusal.status, json.dumps(body))

    def _send(self, status: int, body: str, content_type: str = "application/json") -> None:
        data = body.encode()
        self.send_response_only(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)
        self.wfile.flush()


def _bypass_proxies(host: str) -> None:
    """HTTP clients send even loopback requests, with their secret, to `http_proxy`."""
    direct = os.environ.get("no_proxy") or os.environ.get("NO_PROXY") or host
    if direct != "*" and host not in direct.split(","):
        direct += f",{host}"
    os.environ.update(no_proxy=direct, NO_PROXY=direct)
