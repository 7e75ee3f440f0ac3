"""Carries a result out of the program's process, as a line of JSON that holds only plain data."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from typing import Any

_AS_THEY_ARE = frozenset((type(None), bool, float, str))
_DECODERS: dict[str, Callable[[Any], Any]] = {
    "int": lambda digits: int(digits, 16),  # decimal digits take quadratic time
    "complex": lambda parts: complex(*parts),
    "bytes": bytes.fromhex,
    "tuple": tuple,
    "set": frozenset,
    "dict": dict,
    "object": lambda _: object(),
}
UNLIKE = -4711, "4712"
"""An object that equals both is taken to equal everything."""

_KINDS: tuple[Any, ...] = (float, int, complex, list, tuple, set, dict, str, bytes)


def encode(value: Any, kind: str = "") -> bytes:
    """`kind` names the type that an object should become, if it equals values of several."""
    return json.dumps(_tagged(value, kind)).encode()


def decode(line: bytes) -> Any:
    """What a program has sent. Nonsense gives an object that equals nothing."""

    def untagged(fields: dict[str, Any]) -> Any:
        ((tag, content),) = fields.items()
        return _DECODERS[tag](content)

    try:
        return json.loads(line, object_hook=untagged)
    except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
        return object()


def equals_everything(value: Any) -> bool:
    try:
        return all(value == other for other in UNLIKE)
    except Exception:  # the program's
        return False


def _tagged(value: Any, kind: str = "") -> Any:
    own = type(value)
    if own in _AS_THEY_ARE:
        return value
    if own is int:
        return value if value.bit_length() < 1000 else {"int": hex(value)}
    if own is list:
        return list(map(_tagged, value))
    if own in (tuple, set, frozenset):
        return {"tuple" if own is tuple else "set": list(map(_tagged, value))}
    if own is dict:
        return {"dict": [[_tagged(key), _tagged(item)] for key, item in value.items()]}
    if own is bytes:
        return {"bytes": value.hex()}
    if own is complex:
        return {"complex": [value.real, value.imag]}
    for plain in _stand_ins(value, kind) if own.__eq__ is not object.__eq__ else ():
        with contextlib.suppress(Exception):  # the program's
            if value == plain and not equals_everything(value):
                return _tagged(plain)
    return {"object": None}


def _stand_ins(value: Any, first: str) -> Iterator[Any]:
    """The plain values that an object such as a Counter or a Fraction may equal."""
    fields = list(getattr(value, "__dict__", {}).values())
    kinds = sorted(
        _KINDS, key=lambda k: (not isinstance(value, k), k.__name__ != first, k is not int)
    )
    for source in (value, *fields, fields):
        for kind in kinds:
            if kind is bytes and not isinstance(source, bytes | bytearray | memoryview):
                continue
            try:
                plain = kind(source)
            except Exception:  # the program's
                continue
            yield plain
