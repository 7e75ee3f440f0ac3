"""The chat endpoint of one episode. It holds each request until the model has replied."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import socket
import threading
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from typing import Any

from torchtitan_rl_ft.environments.openai_format import MODEL, Refusal, Request, completion
from torchtitan_rl_ft.environments.protocol import Message

HOST = "127.0.0.1"
MAX_LATE_REQUESTS = 32
"""An agent that sends this many requests after the end of its episode is not going to stop."""


@dataclass
class Exchange:
    """A request, its retries and its answer."""

    request: Request
    news: list[Message]
    """The messages that no earlier request had."""

    connection: socket.socket
    """Of the latest attempt."""

    reply: Message | None = None
    finish_reason: str = ""
    delivered: bool = False


class Endpoint:
    def __init__(self) -> None:
        _bypass_proxies()
        self._listener = socket.create_server((HOST, 0))
        self._listener.settimeout(None)
        self.base_url = f"http://{HOST}:{self._listener.getsockname()[1]}/v1"
        self.api_key = secrets.token_hex(24)
        self.last: Exchange | None = None
        self.late_requests = 0
        self._changed = threading.Condition()
        self._refusal: Refusal | None = None
        self._over = self._client_ended = False
        threading.Thread(target=self._accept, name="endpoint", daemon=True).start()

    def next_request(self) -> Exchange | None:
        """Waits for a request to answer. None if there will be no more. Raises Refusal."""
        with self._changed:
            while self._refusal is None:
                if self._client_ended or self.late_requests >= MAX_LATE_REQUESTS:
                    return None
                if self.last and self.last.reply is None and not self._over:
                    return self.last
                self._changed.wait()
            raise self._refusal

    def answer(self, reply: Message, finish_reason: str) -> None:
        with self._changed:
            assert self.last is not None
            self.last.reply, self.last.finish_reason = reply, finish_reason
            self._changed.notify_all()

    def end(self, last_reply: Message | None = None) -> None:
        """Every request that has no reply is told that the context is full."""
        with self._changed:
            if last_reply:
                self.answer(last_reply, "length")
            self._over = True
            self._changed.notify_all()

    def client_ended(self) -> None:
        with self._changed:
            self._client_ended = True
            self._changed.notify_all()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)  # ends `_accept`

    def refuse(self, refusal: Refusal) -> None:
        """Fail the episode, whatever the client makes of its error."""
        with self._changed:
            if self._over:
                self.late_requests += 1
            else:
                self._refusal = self._refusal or refusal
            self._changed.notify_all()

    def complete(self, request: Request, connection: socket.socket, is_retry: bool) -> str:
        """Waits for the answer. Raises Refusal."""
        with self._changed:
            exchange = self._admit(request, connection, is_retry)
            self._changed.notify_all()
            while exchange.reply is None:
                self._check_open()
                self._changed.wait()
            exchange.delivered |= _is_connected(connection)
            return completion(exchange.reply, exchange.finish_reason, request.stream)

    def _admit(self, request: Request, connection: socket.socket, is_retry: bool) -> Exchange:
        last = self.last
        unheard = last and not last.delivered and not _is_connected(last.connection)
        if last and request == last.request and (is_retry or unheard):
            last.connection = connection
            return last
        self._check_open()
        if last is None:
            news = request.messages
        elif last.reply is not None:
            news = request.after(last.request, last.reply)
        else:
            raise Refusal(
                "parallel_requests",
                "a request arrived before the previous one was answered. An episode is one row of "
                "tokens, so send one request at a time",
            )
        self.last = Exchange(request, news, connection)
        return self.last

    def _check_open(self) -> None:
        if self._refusal:
            raise self._refusal
        if self._over:
            raise Refusal("context_length_exceeded", "the episode has reached a limit")

    def _accept(self) -> None:
        with self._listener:
            while True:
                try:
                    client = self._listener.accept()
                except OSError as e:
                    if not self._over:  # or the agent may score the fault as a wrong answer
                        self.refuse(Refusal("server_error", f"cannot accept a connection: {e}"))
                    return
                threading.Thread(target=self._serve, args=client, daemon=True).start()

    def _serve(self: Any, connection: socket.socket, address: tuple[str, int]) -> None:
        with connection, contextlib.suppress(ConnectionError):
            connection.settimeout(None)
            _Handler(connection, address, self)


class _Handler(BaseHTTPRequestHandler):
    server: Any

    def do_GET(self) -> None:
        if not self._authorize():
            return
        model = {"id": MODEL, "object": "model", "created": 0, "owned_by": "torchtitan"}
        pages = {"/v1/models": {"object": "list", "data": [model]}, f"/v1/models/{MODEL}": model}
        if page := pages.get(self.path.partition("?")[0]):
            self._send(200, json.dumps(page))
        else:
            self._fail(404, Refusal("unsupported_route", f"there is no {self.path}"))

    def do_POST(self) -> None:
        if not self._authorize():
            return
        try:
            request = self._read()
            is_retry = self.headers.get("X-Stainless-Retry-Count", "0") != "0"  # OpenAI's clients
            body = self.server.complete(request, self.connection, is_retry)
        except Refusal as refusal:
            self.server.refuse(refusal)
            self._fail(400, refusal)
        else:
            self._send(200, body, "text/event-stream" if request.stream else "application/json")

    def _read(self) -> Request:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal():
            raise Refusal("invalid_request", "send a Content-Length header")
        data = self.rfile.read(int(length))
        if len(data) < int(length):
            raise ConnectionResetError
        if self.path.partition("?")[0] != "/v1/chat/completions":
            raise Refusal("unsupported_route", f"use /v1/chat/completions, not {self.path}")
        return Request.parse(data)

    def _authorize(self) -> bool:
        sent = self.headers.get("Authorization", "").encode()
        if secrets.compare_digest(sent, f"Bearer {self.server.api_key}".encode()):
            return True
        self._fail(401, Refusal("invalid_api_key", "use the api_key of this episode"))
        return False

    def _fail(self, status: int, refusal: Refusal) -> None:
        error = {"message": str(refusal), "type": "invalid_request_error", "code": refusal.code}
        self._send(status, json.dumps({"error": error}))

    def _send(self, status: int, body: str, content_type: str = "application/json") -> None:
        data = body.encode()
        self.send_response_only(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


def _is_connected(connection: socket.socket) -> bool:
    try:
        return bool(connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except OSError as e:
        return isinstance(e, BlockingIOError)


def _bypass_proxies() -> None:
    """HTTP clients send even loopback requests, with their secret, to `http_proxy`."""
    direct = os.environ.get("no_proxy") or os.environ.get("NO_PROXY") or HOST
    if direct != "*" and HOST not in direct.split(","):
        direct += f",{HOST}"
    os.environ.update(no_proxy=direct, NO_PROXY=direct)
