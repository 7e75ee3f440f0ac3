"""Tells an unavailable service from other errors of the user's code."""

from __future__ import annotations

import contextlib
import errno
import re
import socket
import traceback
from subprocess import SubprocessError

_NO_ROUTE = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN)
_UNAVAILABLE = (401, 402, 429, 502, 503, 504, 529)
# By name, because requests, httpx, aiohttp and Python 3.10's asyncio have their own classes.
_CLASSES = {
    "ConnectionError",
    "TimeoutError",
    "ClientConnectionError",
    "ClientPayloadError",
    "IncompleteRead",
}
_HTTPX_CLASSES = {"NetworkError", "RemoteProtocolError", "TimeoutException"}
_NETWORK_CODE = re.compile(r"socket$|ssl$|asyncio\.streams|aiohttp|http|openai|grpc|websockets")
_SAYS_UNAVAILABLE = re.compile(
    r"(http|status|code|error|(judge|grader|sandbox|server|service) \w+)\W{1,3}(429|50[234])\b"
    r"|too many requests"
    r"|rate.?limit|(service|statuscode).?unavailable|bad gateway|connection (refused|reset)",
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


def disconnected(error: BaseException | None) -> bool:
    """Whether a connection has failed or timed out, or a server is overloaded. Clients and
    frameworks wrap that error in their own, or in an ExceptionGroup."""
    if type(error) is TimeoutError and not _awaited_network(error):
        return False  # it may be the user's limit on the model's code
    seen, left = set(), [error]
    while left:
        error = left.pop()
        if error is None or id(error) in seen:
            continue
        if _is_connection_error(error) or _is_unavailable(error):
            return True
        seen.add(id(error))
        left.append(error.__cause__ or error.__context__)
        left += [each for each in error.args if isinstance(each, BaseException)]
        if any(each.__name__ == "BaseExceptionGroup" for each in type(error).__mro__):
            left += getattr(error, "exceptions", ())
    return False


def _awaited_network(error: TimeoutError) -> bool:
    cause = error.__cause__ or error.__context__
    stacks = [traceback.walk_tb(each.__traceback__) for each in (error, cause) if each]
    modules = [frame.f_globals.get("__name__", "") for stack in stacks for frame, _ in stack]
    return bool(error.errno) or any(map(_NETWORK_CODE.match, modules))


def _is_connection_error(error: BaseException) -> bool:
    if isinstance(error, socket.gaierror):
        return True
    return (isinstance(error, OSError) and error.errno in _NO_ROUTE) or any(
        each.__name__ in (_HTTPX_CLASSES if each.__module__.startswith("httpx") else _CLASSES)
        for each in type(error).__mro__
    )


def _is_unavailable(error: BaseException) -> bool:
    with contextlib.suppress(Exception):  # a property of the user's class
        owners = (error, getattr(error, "response", None)) if isinstance(error, Exception) else ()
        for code in (getattr(o, n, 0) for o in owners for n in ("status_code", "status", "code")):
            if isinstance(code, int) and 400 <= code < 600:
                return code in _UNAVAILABLE
        text = "" if isinstance(error, PARSING_ERRORS) else f"{type(error).__name__}: {error}"
        return bool(_SAYS_UNAVAILABLE.search(text.partition("\n")[0]))
    return False
