"""Tells an unavailable service from other errors of the user's code."""

from __future__ import annotations

import contextlib
import errno
import socket

_NO_ROUTE = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN)
_UNAVAILABLE = (429, 502, 503, 504)
# By name, because requests, httpx, aiohttp and Python 3.10's asyncio have their own classes.
_CLASSES = {"ConnectionError", "TimeoutError", "ClientConnectionError"}
_HTTPX_CLASSES = {"NetworkError", "RemoteProtocolError", "TimeoutException"}


def disconnected(error: BaseException | None) -> bool:
    """Whether a connection has failed or timed out, or a server is overloaded. Clients and
    frameworks wrap that error in their own, or in an ExceptionGroup."""
    seen, left = set(), [error]
    while left:
        error = left.pop()
        if error is None or id(error) in seen:
            continue
        if _is_connection_error(error) or _is_unavailable(error):
            return True
        seen.add(id(error))
        left.append(error.__cause__ or error.__context__)
        if any(each.__name__ == "BaseExceptionGroup" for each in type(error).__mro__):
            left += getattr(error, "exceptions", ())
    return False


def _is_connection_error(error: BaseException) -> bool:
    if isinstance(error, socket.gaierror):
        return True
    return (isinstance(error, OSError) and error.errno in _NO_ROUTE) or any(
        each.__name__ in (_HTTPX_CLASSES if each.__module__.startswith("httpx") else _CLASSES)
        for each in type(error).__mro__
    )


def _is_unavailable(error: BaseException) -> bool:
    with contextlib.suppress(Exception):  # a property of the user's class
        codes = [getattr(error, name, None) for name in ("status_code", "status", "code")]
        codes.append(getattr(getattr(error, "response", None), "status_code", None))
        return isinstance(error, Exception) and any(code in _UNAVAILABLE for code in codes)
    return False
