"""Observes which network services a call of the user's code uses, and how they answer.

`outages.py` needs this to tell a service's failure from the model's. The call's error is not
enough: a client that ignores an HTTP 500 fails with a KeyError, just as a parser does.

`install` wraps the methods of Python's sockets, also above TLS. The wrappers note the peers of TCP
connections, the first word of an HTTP request and the status of its response, and keep no data.
They cannot see compiled clients or child processes. `connections.py` recognizes their exceptions.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import socket
import ssl
import threading
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

_REQUEST = re.compile(rb"(GET|POST|PUT|PATCH|DELETE|HEAD|OPTIONS|CONNECT) ")
_RESPONSE = re.compile(rb"HTTP/1\.\d (\d{3})")
_HEAD_BYTES = len("HTTP/1.1 200")
_DENIED = (403, 404)


def is_failure(status: int) -> bool:
    """Whether an HTTP status reports a fault of the service, and not of the request."""
    return status >= 500 or status in (401, 402, 408, 429)


@dataclass(frozen=True)
class Contact:
    """What one try of a call has met on the network."""

    services: tuple[str, ...] = ()
    """Each as host:port."""

    status: int = 0
    """The HTTP status of a failure, or else of the last response."""

    unreachable: bool = False
    """The last attempt to connect has not succeeded."""

    unanswered: bool = False
    """An HTTP request has got no response, or a client has raised an error that says so."""

    shared: bool = False
    """The traffic may have been that of another call in the same process."""

    @classmethod
    def of(cls, answer: Mapping[str, Any]) -> Contact:
        """From a worker's answer, including what its exception says."""
        seen = dict(answer.get("contact") or {})
        seen["services"] = tuple(seen.get("services", ()))
        status = answer.get("status", 0)
        if not seen.get("status") and (is_failure(status) or status in _DENIED):
            seen["status"] = status
        if answer.get("disconnected"):
            seen["unanswered"] = True
        return cls(**seen)

    @property
    def used(self) -> bool:
        return bool(self.services or self.status or self.unanswered)

    @property
    def failed(self) -> bool:
        """Whether a service has failed, as opposed to refusing a request."""
        return self.unreachable or self.unanswered or is_failure(self.status)

    @property
    def denied(self) -> bool:
        """A service's failure too, unless the model has made the request."""
        return self.status in _DENIED


class Trace:
    """Collects the `Contact` of one try."""

    def __init__(self, on_change: Callable[[Contact], None] = lambda contact: None) -> None:
        """`on_change` lets a worker tell its pool early, since a call that hangs never answers."""
        self._on_change, self._pid = on_change, os.getpid()
        self._services: dict[str, None] = {}
        self._requests: set[int] = set()  # the ids of the connections that await a response
        self._status, self._connecting, self._shared = 0, False, False
        self.contact = Contact()

    def close(self) -> None:
        """End the try. Later traffic of its threads and tasks is no longer its own."""
        with _lock:
            _open.pop(self, None)
            for connection in self._requests:
                if self in _awaiting.get(connection, ()):
                    del _awaiting[connection]

    @contextlib.contextmanager
    def running(self) -> Generator[None]:
        """Attribute to this try what the block does, with the tasks and threads that it starts."""
        _open[self] = None
        before = _current.get()
        _current.set(self)
        try:
            yield
        finally:
            _current.set(before)

    def _update(self) -> None:
        contact = Contact(
            tuple(self._services),
            self._status,
            self._connecting,
            bool(self._requests),
            self._shared,
        )
        if contact != self.contact and self in _open:
            self.contact = contact
            self._on_change(contact)


_current: ContextVar[Trace | None] = ContextVar("trace", default=None)
_started_by: WeakKeyDictionary[threading.Thread, Trace] = WeakKeyDictionary()
_open: dict[Trace, None] = {}
_awaiting: dict[int, list[Trace]] = {}  # by the id of a connection with an HTTP request
_hosts: dict[str, str] = {}  # by IP address, because a service may have several
_services: dict[tuple[str, int], str] = {}  # by each address that this process has connected to
_lock = threading.RLock()
_is_worker = False

own_addresses: set[tuple[str, int]] = set()
"""The job's own servers, such as an agent's endpoint. They are no services of the user's."""


def _own_trace() -> Trace | None:
    for trace in (_current.get(), _started_by.get(threading.current_thread())):
        if trace in _open:
            return trace
    return None


def current_contact() -> Contact:
    """What the try that runs this code has met so far."""
    trace = _own_trace()
    return trace.contact if trace else Contact()


def _traces() -> list[Trace]:
    """The tries to which the running code may belong. In a worker, a lasting thread or task of the
    user's may work for any of them."""
    if not _open:
        return []
    own = _own_trace()
    found = [own] if own else list(_open) if _is_worker else []
    return [trace for trace in found if trace._pid == os.getpid()]


def _note(service: str | None, connecting: bool, request_on: int | None = None) -> None:
    traces = _traces()
    if not traces:
        return
    with _lock:
        if request_on is not None:
            _awaiting[request_on] = traces
        for trace in traces:
            if service:
                trace._services[service] = None
            if request_on is not None:
                trace._requests.add(request_on)
            trace._connecting = connecting
            trace._shared |= len(traces) > 1
            trace._update()


def _service_of(connection: socket.socket, is_request: bool) -> str | None:
    """None for local channels, and for the accepting end of a connection."""
    try:
        peer = connection.getpeername()
    except OSError:
        return None
    if not isinstance(peer, tuple):
        return "a Unix socket" if is_request else None  # HTTP, as to Docker
    host, port = peer[:2]
    if (host, port) in own_addresses:
        return None
    return _services.get((host, port), _name(host, port) if is_request else None)


def _name(host: str, port: int) -> str:
    return f"{_hosts.get(host, host)}:{port}"


def _sends(connection: socket.socket | ssl.SSLObject, data: Any) -> None:
    """An SSLObject has no peer. The socket below it sends next, and names the service."""
    if not _traces():
        return
    request_on = id(connection) if _REQUEST.match(_head(data)) else None
    if isinstance(connection, ssl.SSLObject):
        if request_on:
            _note(None, connecting=False, request_on=request_on)
    elif service := _service_of(connection, bool(request_on)):
        _note(service, connecting=False, request_on=request_on)


def _receives(connection: object, head: bytes) -> None:
    """`head` begins the response, unless the peer has hung up."""
    found = _RESPONSE.match(head)
    status = int(found[1]) if found else 0
    if not head or status == 100:
        return
    with _lock:
        for trace in _awaiting.pop(id(connection), ()):
            trace._requests.discard(id(connection))
            if is_failure(status) or not is_failure(trace._status):
                trace._status = status
            trace._update()


def _head(data: Any) -> bytes:
    try:
        return bytes(memoryview(data).cast("B")[:_HEAD_BYTES])
    except TypeError:  # the library reports a wrong argument
        return b""


# Each of these takes a library's function, followed by that function's own arguments.


def _getaddrinfo(plain: Any, host: Any, port: Any, *more: Any, **options: Any) -> Any:
    name = host.decode(errors="replace") if isinstance(host, bytes) else str(host)
    try:
        found = plain(host, port, *more, **options)
    except socket.gaierror:
        _note(f"{name}:{port}", connecting=True)
        raise
    for *_, address in found:
        _hosts.setdefault(address[0], name)
    return found


def _connect(plain: Any, connection: socket.socket, address: Any) -> Any:
    is_ip = connection.family in (socket.AF_INET, socket.AF_INET6) and isinstance(address, tuple)
    if not is_ip or connection.type != socket.SOCK_STREAM or address[:2] in own_addresses:
        return plain(connection, address)
    host, port = address[:2]
    service = _services[host, port] = _name(host, port)
    _note(service, connecting=True)
    error = plain(connection, address)  # a socket that does not block connects later
    if not error:
        with contextlib.suppress(OSError):
            _services[connection.getpeername()[:2]] = service  # `host` may be a name
        _note(service, connecting=False)
    return error


def _send(plain: Any, connection: Any, data: Any, *more: Any, **options: Any) -> Any:
    _sends(connection, data)
    return plain(connection, data, *more, **options)


def _sendmsg(plain: Any, connection: Any, buffers: Any, *more: Any) -> Any:
    buffers = list(buffers)
    _sends(connection, buffers[0] if buffers else b"")
    return plain(connection, buffers, *more)


def _receive(plain: Any, connection: Any, *arguments: Any, **options: Any) -> Any:
    """For methods that return the bytes, and for those that fill a buffer and return a count."""
    result = plain(connection, *arguments, **options)
    if id(connection) in _awaiting:
        if isinstance(result, int):
            given = (*arguments, *options.values())
            buffer = next(each for each in given if not isinstance(each, int))
            _receives(connection, _head(buffer)[:result])
        else:
            _receives(connection, _head(result))
    return result


def _start_thread(plain: Any, thread: threading.Thread) -> None:
    if trace := _own_trace():
        _started_by[thread] = trace
    plain(thread)


def _submit(plain: Any, executor: Any, function: Any, /, *arguments: Any, **options: Any) -> Any:
    trace = _own_trace()

    def traced() -> Any:
        _current.set(trace)
        _started_by.pop(threading.current_thread(), None)  # the pool's thread serves many tries
        try:
            return function(*arguments, **options)
        finally:
            _current.set(None)

    return plain(executor, traced)


def install(*, is_worker: bool) -> None:
    """Call this before the user's code is imported, which may connect at once. All traffic of a
    worker is the user's, whereas the rollout process also has its own."""
    global _is_worker
    _is_worker = is_worker
    _wrap_libraries()


@functools.cache
def _wrap_libraries() -> None:
    wrappers = [
        (socket, "getaddrinfo", _getaddrinfo),
        (socket.socket, "connect connect_ex", _connect),
        (socket.socket, "send sendall", _send),
        (socket.socket, "sendmsg", _sendmsg),
        (socket.socket, "recv recv_into", _receive),
        (ssl.SSLSocket, "send", _send),
        (ssl.SSLSocket, "read", _receive),
        (ssl.SSLObject, "write", _send),
        (ssl.SSLObject, "read", _receive),
        (threading.Thread, "start", _start_thread),
        (ThreadPoolExecutor, "submit", _submit),
    ]
    for owner, names, wrapper in wrappers:
        for name in names.split():
            setattr(owner, name, _wrapped(getattr(owner, name), wrapper))


def _wrapped(plain: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(plain)
    def call(*arguments: Any, **options: Any) -> Any:
        return wrapper(plain, *arguments, **options)

    return call
