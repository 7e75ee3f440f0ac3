"""Recognizes the exceptions with which network clients report a failed service.

They are the only evidence for a client that `network.py` cannot observe.
"""

from __future__ import annotations

import contextlib
import errno
import re
import socket
import traceback
from collections.abc import Iterator
from subprocess import SubprocessError

from torchtitan_rl_ft.plugins.network import is_failure

_NO_ROUTE = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN)
# By library and name, because a job need not have these libraries.
_CLIENT_ERRORS = {
    "aiohttp": {"ClientConnectionError", "ClientPayloadError"},
    "botocore": {"HTTPClientError"},
    "curl_cffi": {"CurlError"},
    "http": {"ImproperConnectionState", "IncompleteRead"},
    "httpx": {"NetworkError", "RemoteProtocolError", "TimeoutException"},
    "psycopg": {"OperationalError"},
    "psycopg2": {"OperationalError"},
    "pycurl": {"error"},
    "redis": {"TimeoutError"},
    "requests": {"Timeout", "ChunkedEncodingError"},
    "urllib3": {"TimeoutError", "ProtocolError"},
    "websockets": {"ConnectionClosed"},
}
_GRPC_STATUS = {
    "UNAUTHENTICATED": 401,
    "RESOURCE_EXHAUSTED": 429,
    "UNKNOWN": 500,
    "INTERNAL": 500,
    "UNAVAILABLE": 503,
    "DEADLINE_EXCEEDED": 504,
}
_NETWORK_CODE = re.compile(r"ssl$|aiohttp|http|urllib3|openai|grpc|websockets")
SAYS_RATE_LIMIT = re.compile(r"too many requests|rate.?limit|(http|status)\W{1,3}429\b", re.I)
_SAYS_UNAVAILABLE = re.compile(
    r"(http|status|code|error|(judge|grader|sandbox|server|service) \w+)\W{1,3}(429|50[0234])\b"
    rf"|{SAYS_RATE_LIMIT.pattern}"
    r"|(service|statuscode).?unavailable|bad gateway|connection (refused|reset)",
    re.IGNORECASE,
)
PARSING_ERRORS = (
    ValueError,
    KeyError,
    IndexError,
    TypeError,
    AttributeError,
    NameError,
    SyntaxError,
    SubprocessError,
    AssertionError,
)
"""What a malformed answer usually raises. The message may quote it."""


def disconnected(error: BaseException) -> bool:
    """Whether the error says that a connection or a service has failed."""
    return any(_is_connection_error(each) or _is_unavailable(each) for each in wrapped(error))


def http_status(error: BaseException) -> int:
    """The status of the HTTP error that it reports, or 0."""
    return next(filter(None, map(_status, wrapped(error))), 0)


def wrapped(error: BaseException) -> Iterator[BaseException]:
    """The error and those inside it. Clients and frameworks wrap an error in their own."""
    seen: set[int] = set()
    left: list[BaseException | None] = [error]
    while left:
        each = left.pop()
        if each is None or id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        left.append(each.__cause__ or each.__context__)
        left += [inner for inner in each.args if isinstance(inner, BaseException)]
        if any(kind.__name__ == "BaseExceptionGroup" for kind in type(each).__mro__):
            left += getattr(each, "exceptions", ())


def _is_connection_error(error: BaseException) -> bool:
    kinds = type(error).__mro__
    for kind in kinds:
        if kind.__name__ in _CLIENT_ERRORS.get(kind.__module__.partition(".")[0], ()):
            return True
    if isinstance(error, socket.gaierror) or getattr(error, "errno", None) in _NO_ROUTE:
        return True
    if _may_be_local(error):
        cause = error.__cause__ or error.__context__
        return any(map(_NETWORK_CODE.match, [*_modules(error), *_modules(cause)]))
    return any(kind.__name__ == "ConnectionError" for kind in kinds)


def _may_be_local(error: BaseException) -> bool:
    """A pipe or a pool of processes raises these too. A user raises the others on purpose."""
    if isinstance(error, ConnectionResetError):
        raised_in = "".join(_modules(error)[-1:])
        return error.errno is not None or raised_in.startswith("asyncio")
    is_timeout = any(kind.__name__ == "TimeoutError" for kind in type(error).__mro__)
    return is_timeout or isinstance(error, BrokenPipeError)


def _modules(error: BaseException | None) -> list[str]:
    frames = traceback.walk_tb(error.__traceback__ if error is not None else None)
    return [frame.f_globals.get("__name__", "") for frame, _ in frames]


def _status(error: BaseException) -> int:
    if not isinstance(error, Exception):  # SystemExit has a `code` too
        return 0
    with contextlib.suppress(Exception):  # a property of the user's class
        for owner in (error, getattr(error, "response", None)):
            for name in ("status_code", "status", "code"):
                code = getattr(owner, name, 0)
                if callable(code) and type(error).__module__.startswith("grpc"):
                    return _GRPC_STATUS.get(getattr(code(), "name", ""), 400)
                if isinstance(code, int) and 400 <= code < 600:
                    return code
    return 0


def _is_unavailable(error: BaseException) -> bool:
    if status := _status(error):
        return is_failure(status)
    if isinstance(error, PARSING_ERRORS) or _may_be_local(error):
        return False
    with contextlib.suppress(Exception):  # the user's `__str__`
        return bool(_SAYS_UNAVAILABLE.search(f"{type(error).__name__}: {error}".partition("\n")[0]))
    return False
