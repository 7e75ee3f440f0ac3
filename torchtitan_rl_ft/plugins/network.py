"""Observes which network services a call of the user's code uses, and how they answer.

`outages.py` needs this to tell a service's failure from the model's. The call's error is not
enough: a client that ignores an HTTP 500 fails with a KeyError, just as a parser does.

`install` wraps the methods of Python's sockets, also above TLS. The wrappers note the peers of TCP
connections, the host of an HTTP request, and the status and end of its response. They keep no data.
They cannot see compiled clients or child processes. `connections.py` recognizes their exceptions.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import re
import socket
import ssl
import threading
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any
from weakref import WeakKeyDictionary

_REQUEST = re.compile(rb"(GET|POST|PUT|PATCH|DELETE|HEAD|OPTIONS|CONNECT) ")
_HOST = re.compile(rb"(?:^CONNECT|\r\nhost:) ?(\S+?)(?::(\d+))?\s", re.IGNORECASE)
_RESPONSE = re.compile(rb"HTTP/1\.\d (\d{3})")
_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_LAST_CHUNK = b"0\r\n\r\n"
_HEAD_BYTES = 8192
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

    indirect: bool = False
    """A lasting thread or task has made the traffic, and may have done so for its own purposes."""

    shared: bool = False
    """It may also have done so for another call that was running."""

    unfinished: bool = field(default=False, compare=False)
    """No complete HTTP response has followed a connection or a request. That only matters if the
    call then hangs, because a client need not read a response to its end."""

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

    def at_timeout(self) -> Contact:
        """The contact of a try that hangs, as in a TLS handshake or in a stream that stalls."""
        return replace(self, unanswered=self.unanswered or self.unfinished)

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


@dataclass
class _Exchange:
    """An HTTP request whose response is not yet complete."""

    traces: list[Trace]
    service: str
    method: bytes
    answered: bool = False
    missing: float = math.inf  # bytes of the body, if the headers have given its length
    tail: bytes = b""  # enough of the body to recognize its last chunk

    def read_head(self, head: bytes, status: int) -> None:
        headers, ends, _ = head.partition(b"\r\n\r\n")
        if status in (204, 304) or self.method in (b"HEAD", b"CONNECT"):
            self.missing = 0
        elif ends and (length := _LENGTH.search(headers)):
            self.missing = len(headers + ends) + int(length[1])
        self.answered = True

    def ends_with(self, data: memoryview) -> bool:
        """Count more bytes of the response. No bytes mean that the peer has hung up."""
        self.missing -= len(data)
        self.tail = (self.tail + bytes(data[-8:]))[-8:]
        is_last_chunk = self.missing == math.inf and self.tail.endswith(b"\n" + _LAST_CHUNK)
        return not data or self.missing <= 0 or is_last_chunk


class Trace:
    """Collects the `Contact` of one try."""

    def __init__(self, on_change: Callable[[Contact], None] = lambda contact: None) -> None:
        """`on_change` lets a worker tell its pool early, since a call that hangs never answers."""
        self._on_change, self._pid = on_change, os.getpid()
        self._services: dict[str, None] = {}
        self._exchanges: dict[int, _Exchange] = {}  # by the id of their connection
        self._status, self._status_of = 0, ""  # with the service that gave it
        self._connecting = self._has_new_connection = self._indirect = self._shared = False
        self.contact = Contact()

    def close(self) -> None:
        """End the try. Later traffic of its threads and tasks is no longer its own."""
        with _lock:
            _open.pop(self, None)
            for connection, exchange in self._exchanges.items():
                is_orphan = not any(trace in _open for trace in exchange.traces)
                if is_orphan and _awaiting.get(connection) is exchange:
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

    def _add_status(self, status: int, service: str) -> None:
        """A failure stays, except a request for credentials that the client has then met."""
        is_authorized = self._status == 401 and service == self._status_of
        if is_failure(status) or is_authorized or not is_failure(self._status):
            self._status, self._status_of = status, service

    def _update(self) -> None:
        is_other_protocol = bool(self._services) and not self._status
        contact = Contact(
            tuple(self._services),
            self._status,
            unreachable=self._connecting,
            unanswered=not all(each.answered for each in self._exchanges.values()),
            indirect=self._indirect,
            shared=self._shared,
            unfinished=bool(self._exchanges) or self._has_new_connection or is_other_protocol,
        )
        if vars(contact) != vars(self.contact) and self in _open:
            self.contact = contact
            self._on_change(contact)


_current: ContextVar[Trace | None] = ContextVar("trace", default=None)
_started_by: WeakKeyDictionary[threading.Thread, Trace] = WeakKeyDictionary()
_open: dict[Trace, None] = {}
_awaiting: dict[int, _Exchange] = {}  # by the id of their connection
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


@contextlib.contextmanager
def importing() -> Generator[None]:
    """Mark the threads that the block starts as the user's, in a process that also has others."""
    with contextlib.closing(Trace()) as trace, trace.running():
        yield


def _origin() -> Trace | None:
    """The try that has started the running thread or task, even if it has ended."""
    return _current.get() or _started_by.get(threading.current_thread())


def _traces() -> list[Trace]:
    """The tries to which the running code may belong. A lasting thread or task of the user's may
    work for any of them."""
    if not _open:
        return []
    own = _own_trace()
    found = [own] if own else list(_open) if _is_worker or _origin() else []
    return [trace for trace in found if trace._pid == os.getpid()]


@contextlib.contextmanager
def _noting(*services: str) -> Generator[list[Trace]]:
    """Add services to the tries of the running code. The block may note more."""
    with _lock:
        traces = _traces()
        yield traces
        for trace in traces:
            trace._services |= dict.fromkeys(services)
            trace._indirect |= trace is not _own_trace()
            trace._shared |= len(traces) > 1
            trace._update()


def _connects(service: str) -> None:
    with _noting(service) as traces:
        for trace in traces:
            trace._connecting = trace._has_new_connection = True


def _has_connected() -> None:
    with _lock:
        for trace in _traces():
            trace._connecting = False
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


def _host_of(request: bytes, is_secure: bool) -> str | None:
    """The service that a request names. Its peer may be a proxy, or serve several hosts."""
    if found := _HOST.search(request):
        port = int(found[2] or (443 if is_secure else 80))
        return f"{found[1].decode(errors='replace').strip('[]')}:{port}"
    return None


def _sends(connection: socket.socket | ssl.SSLObject, data: Any) -> None:
    """An SSLObject has no peer. The socket below it sends next, and names that."""
    if not _traces():
        return
    head = bytes(_view(data)[:_HEAD_BYTES])
    is_request, peer = bool(_REQUEST.match(head)), None
    if isinstance(connection, ssl.SSLObject):
        if not is_request:
            return
    elif not (peer := _service_of(connection, is_request)):
        return
    is_secure = isinstance(connection, (ssl.SSLObject, ssl.SSLSocket))
    host = _host_of(head, is_secure) if is_request else None
    with _noting(*filter(None, (peer, host))) as traces:
        for trace in traces:
            trace._connecting = False
        if is_request:
            exchange = _Exchange(traces, host or peer or "", method=head.partition(b" ")[0])
            _awaiting[id(connection)] = exchange
            for trace in traces:
                trace._exchanges[id(connection)] = exchange


def _receives(connection: object, data: memoryview) -> None:
    with _lock:
        exchange = _awaiting.get(id(connection))
        if exchange is None:
            return
        is_first = not exchange.answered
        if is_first:
            found = _RESPONSE.match(head := bytes(data[:_HEAD_BYTES]))
            status = int(found[1]) if found else 0
            if not data or status == 100:
                return
            exchange.read_head(head, status)
            for trace in exchange.traces:
                trace._add_status(status, exchange.service)
                trace._has_new_connection = exchange.method == b"CONNECT"  # a proxy's tunnel
        if is_complete := exchange.ends_with(data):
            del _awaiting[id(connection)]
            for trace in exchange.traces:
                trace._exchanges.pop(id(connection), None)
        if is_first or is_complete:
            for trace in exchange.traces:
                trace._update()


def _view(data: Any) -> memoryview:
    try:
        return memoryview(data).cast("B")
    except TypeError:  # the library reports a wrong argument
        return memoryview(b"")


# Each of these takes a library's function, followed by that function's own arguments.


def _getaddrinfo(plain: Any, host: Any, port: Any, *more: Any, **options: Any) -> Any:
    name = host.decode(errors="replace") if isinstance(host, bytes) else str(host)
    try:
        found = plain(host, port, *more, **options)
    except socket.gaierror:
        _connects(f"{name}:{port}")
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
    _connects(service)
    error = plain(connection, address)  # a socket that does not block connects later
    if not error:
        with contextlib.suppress(OSError):
            _services[connection.getpeername()[:2]] = service  # `host` may be a name
        _has_connected()
    return error


def _getsockopt(plain: Any, connection: socket.socket, *option: Any) -> Any:
    """An event loop asks for the result of `connect` in this way. uvloop shows nothing after it."""
    value = plain(connection, *option)
    if option == (socket.SOL_SOCKET, socket.SO_ERROR) and not value:
        _has_connected()
    return value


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
            _receives(connection, _view(buffer)[:result])
        else:
            _receives(connection, _view(result))
    return result


def _start_thread(plain: Any, thread: threading.Thread) -> None:
    if trace := _own_trace() or _origin():
        _started_by[thread] = trace
    plain(thread)


def _submit(plain: Any, executor: Any, function: Any, /, *arguments: Any, **options: Any) -> Any:
    trace = _own_trace() or _origin()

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


def _renew_lock() -> None:
    """Another thread may have held it during a fork."""
    global _lock
    _lock = threading.RLock()


@functools.cache
def _wrap_libraries() -> None:
    os.register_at_fork(after_in_child=_renew_lock)
    wrappers = [
        (socket, "getaddrinfo", _getaddrinfo),
        (socket.socket, "connect connect_ex", _connect),
        (socket.socket, "getsockopt", _getsockopt),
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
