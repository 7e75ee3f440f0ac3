"""`torch.load` with `weights_only`, extended to deques and NumPy's numbers and arrays.

PyTorch's loader cannot fill a deque, and NumPy's own constructors would let a file turn bytes into
pointers. So the loader builds stand-ins, which check their arguments and pickle as the real thing.
"""

from __future__ import annotations

import io
import pickle
from collections import deque
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import serialization


class _DequeMark(NamedTuple):
    maxlen: int | None


def _deque(items: Iterable[Any] = (), maxlen: int | None = None) -> list[Any]:
    """The loader fills only a plain list, so its first item says that it stands for a deque."""
    return [_DequeMark(maxlen), *items]


class _Pickler(pickle._Pickler):
    """The pickler in C offers no hook for a plain list."""

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is list and obj and isinstance(obj[0], _DequeMark):
            return deque, (obj[1:], obj[0].maxlen)
        return NotImplemented


_PICKLE: Any = SimpleNamespace(__name__=__name__, Pickler=_Pickler)


class _Dtype:
    __slots__ = ("name",)

    def __init__(self, name: str, *_: Any) -> None:
        self.name = name

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self.name = state[1] + self.name  # the byte order

    def __reduce__(self) -> Any:
        return _checked(self).__reduce__()


class _Array:
    __slots__ = ("array",)

    def __init__(self, *_: Any) -> None:
        self.array = np.empty(0)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        _, shape, dtype, is_fortran, data = state
        flat = np.frombuffer(dtype=_checked(dtype), buffer=data)
        self.array = flat.reshape(shape, order="F" if is_fortran else "C")

    def __reduce__(self) -> Any:
        return np.ndarray.__reduce__(self.array)


def _scalar(dtype: _Dtype, data: bytes) -> Any:
    return np.frombuffer(data, _checked(dtype))[0]


def _checked(stand_in: _Dtype) -> np.dtype[Any]:
    dtype = np.dtype(str(stand_in.name))
    if dtype.kind not in "biufcSU":
        raise pickle.UnpicklingError(f"NumPy's {dtype} is neither a number nor text")
    return dtype


_NUMPY: list[Any] = [
    (_Dtype, "numpy.dtype"),
    (_Array, "numpy.ndarray"),
    (_Array, "numpy._core.multiarray._reconstruct"),
    (_scalar, "numpy._core.multiarray.scalar"),
]


def as_data(saved: io.BytesIO) -> io.BytesIO:
    """Check the result of `torch.save`, and return an equal one that any loader may be given.
    Raises UnpicklingError for a class that the user has not allowed."""
    users = serialization.get_safe_globals()
    allowed = [*(each for each in users if each is not deque), (_deque, "collections.deque")]
    serialization.clear_safe_globals()
    serialization.add_safe_globals(allowed if np.dtype in users else allowed + _NUMPY)
    try:
        torch.save(torch.load(saved, weights_only=True), checked := io.BytesIO(), _PICKLE)
    finally:
        serialization.clear_safe_globals()
        serialization.add_safe_globals(users)
    return io.BytesIO(checked.getvalue())


def is_data(value: Any) -> bool:
    """Whether `as_data` accepts it once it is saved."""
    if value is None or type(value) in (bool, int, float, str):
        return True
    torch.save(value, saved := io.BytesIO())
    try:
        as_data(io.BytesIO(saved.getvalue()))
    except pickle.UnpicklingError:
        return False
    return True
