"""Pickles a script's objects so that they behave in the job as they do in the script."""

from __future__ import annotations

import contextlib
import functools
import inspect
import io
import linecache
import marshal
import re
import sys
from dataclasses import dataclass
from types import CellType, CodeType, FunctionType
from typing import IO, Any, override

import cloudpickle

from torchtitan_rl_ft.config.derived.plugin_spec import SCRIPT
from torchtitan_rl_ft.task.plugins import objects
from torchtitan_rl_ft.task.plugins.failures import shown_name
from torchtitan_rl_ft.task.plugins.sources import is_users

CACHED = type(functools.cache(len))
MAX_RESULT_BYTES = 2**20
"""A cached function's result with a larger pickle, such as a model, is no setting."""

_DISPATCH = getattr(functools.singledispatch(len), "__code__", None)
_PER_PROCESS = ("os", "random", "numpy.random.mtrand", "dataclasses")
"""Their global instances, such as `environ` and the generator of `choice`, must not be copied."""


class Call:
    """Unpickles as the result of a call."""

    def __init__(self, function: Any, *arguments: Any) -> None:
        self._call = function, arguments

    def __reduce__(self) -> Any:
        return self._call


@dataclass
class Variable:
    """Unpickles as `value`. If that fails, the error has the `label`."""

    label: str
    value: Any

    def __reduce__(self) -> Any:
        return objects.leave, (Call(objects.enter, self.label), self.value)


class Pickler(cloudpickle.Pickler):
    def __init__(self, file: IO[bytes]) -> None:
        super().__init__(file)
        self._definitions: dict[str, Any] = {}
        self._sources: dict[str, list[str]] = {}
        self._cells: dict[int, CellType] = {}

    @override
    def reducer_override(self, obj: Any) -> Any:
        if is_tensor(obj) and obj.device.type != "cpu":
            raise TypeError(f"a tensor on {obj.device}")
        if isinstance(obj, io.TextIOWrapper) and obj not in (sys.stdout, sys.stderr):
            raise TypeError("an open file")  # cloudpickle would make a copy in memory
        if isinstance(obj, CodeType):  # cloudpickle would drop the file's name
            return marshal.loads, (marshal.dumps(self._located(obj)),)
        if isinstance(obj, functools.cached_property):  # it holds a lock
            return type(obj), (obj.func,), {"attrname": obj.attrname}
        if type(obj).__module__ in _PER_PROCESS:
            module = sys.modules[type(obj).__module__]
            for name in (name for name, value in vars(module).items() if value is obj):
                return getattr, (module, name)
        if isinstance(obj, FunctionType | type | CACHED) and obj.__module__ == SCRIPT:
            self._definitions.setdefault(getattr(obj, "__qualname__", ""), obj)
        if isinstance(obj, CACHED) and not importable(obj):  # it would go by its name
            return self._cached(obj)
        reduced = super().reducer_override(obj)
        by_value = isinstance(obj, FunctionType) and reduced is not NotImplemented
        if by_value and obj.__code__ is _DISPATCH:  # it holds weak references
            registry = dict(vars(obj)["registry"])
            make = functools.singledispatch, (registry[object],)
            return *make, registry, None, None, objects.register
        return self._function(obj, reduced) if by_value else reduced

    def _cached(self, function: Any) -> Any:
        arguments = function.__wrapped__, function.cache_parameters()
        if self._keeps_result(function):
            return objects.cached_with, (*arguments, function()), vars(function)
        return objects.cached, arguments, vars(function)

    def _keeps_result(self, function: Any) -> bool:
        """Whether the script has changed the result. Only another call can show that."""
        result = result_of(function)
        if isinstance(result, str | bytes | int | float) or not (now := as_setting(result)):
            return False
        with contextlib.suppress(Exception):  # the user's code
            return as_setting(function.__wrapped__()) != now
        return True

    def _function(self, function: FunctionType, reduced: Any) -> Any:
        """Label its variables, add those of hints that are text, and keep `nonlocal` shared."""
        make, (*arguments, _), (attributes, slots), *rest = reduced
        used, cells = slots["__globals__"], function.__closure__ or ()
        hints = " ".join(h for h in function.__annotations__.values() if isinstance(h, str))
        for name in re.findall(r"(?<![\w.'\"])\w+", hints):
            if name in function.__globals__:
                used[name] = function.__globals__[name]

        def labelled(name: str, value: Any) -> Variable:
            return Variable(f"{function.__name__}'s variable {name}", value)

        slots["__globals__"] = {name: labelled(name, value) for name, value in used.items()}
        slots["__closure__"] = tuple(map(labelled, function.__code__.co_freevars, cells))
        shared = tuple(self._cells.setdefault(id(cell), CellType()) for cell in cells)
        return make, (*arguments, shared), (attributes, slots), *rest

    def _located(self, code: CodeType) -> CodeType:
        """Keep the source for tracebacks, and name a notebook's cell as the notebook does."""
        name = shown_name(code.co_filename)
        self._sources[name] = linecache.getlines(code.co_filename)
        inner = (self._located(c) if isinstance(c, CodeType) else c for c in code.co_consts)
        return code.replace(co_filename=name, co_consts=tuple(inner))


class _Trial(Pickler):
    @override
    def _keeps_result(self, function: Any) -> bool:
        return False


class _SmallFile(io.BytesIO):
    @override
    def write(self, data: Any, /) -> int:
        if self.tell() + memoryview(data).nbytes > MAX_RESULT_BYTES:
            raise OverflowError
        return super().write(data)


def result_of(cached: Any) -> Any:
    """What a cached function without parameters holds. Otherwise None. It computes nothing."""
    function = cached.__wrapped__
    has_result = cached.cache_info().currsize and inspect.isfunction(function)
    return cached() if has_result and not inspect.signature(function).parameters else None


def as_setting(result: Any) -> bytes:
    """The pickle of a cached function's result. Empty for None, a client or a model, which each
    worker makes itself."""
    if result is not None:
        with contextlib.suppress(Exception):  # the user's objects
            _Trial(file := _SmallFile()).dump(result)
            return file.getvalue()
    return b""


def is_tensor(value: Any) -> bool:
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Tensor)


def is_own_module(module: Any) -> bool:
    return bool(getattr(module, "__file__", None)) and is_users(module.__file__, module.__name__)


def importable(value: Any) -> bool:
    """Whether another process can get `value` from its module, by its name."""
    module = sys.modules.get(getattr(value, "__module__", ""))
    if module is None or module is sys.modules[SCRIPT] or not getattr(module, "__file__", None):
        return False
    copied = module.__name__ in cloudpickle.list_registry_pickle_by_value()
    return not copied and getattr(module, getattr(value, "__name__", ""), None) is value
