"""Digests what an object's pickle holds, so that a resume can tell whether the object has changed.

The pickle's own bytes also depend on hash seeds, addresses, file names, line numbers and the
version of Python.
"""

from __future__ import annotations

import dis
import functools
import inspect
import io
import pickle
import re
import sys
from collections.abc import Iterator
from contextlib import AsyncContextDecorator, ContextDecorator
from dataclasses import MISSING, Field, is_dataclass
from enum import Enum
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType, UnionType
from typing import Any, TypeVar, Union, get_args, get_origin, override

from xxhash import xxh3_128

from torchtitan_rl_ft.cli.api.pickling import (
    CACHED,
    Pickler,
    Variable,
    importable,
    is_own_module,
    is_tensor,
)
from torchtitan_rl_ft.cli.api.source_text import source_of, with_inner
from torchtitan_rl_ft.config.derived.plugin_spec import SCRIPT
from torchtitan_rl_ft.task.plugins.loading import lasting

_ATOMS = {str, float, bool, type(None)}
_TRANSPARENT = (SCRIPT, "abc", "builtins", "functools", Variable.__module__)
_GENERATED = re.compile(r"__(?!doc_|annotations_|\w+_fields__)\w+__")  # of a class's attributes
_INTERNAL = re.compile(r"_abc_\w+|_[a-z]\w*[a-z]_|__annot\w+")
_METHODS = (FunctionType, classmethod, staticmethod)
_SLOTS = (
    "__name__",
    "__defaults__",
    "__kwdefaults__",
    "__globals__",
    "__closure__",
)


class Contents:
    """Raises PicklingError, which names the variable that cannot be pickled. With `bytecode`, the
    digest holds only for this version of Python."""

    def __init__(self, name: str, root: Any, bytecode: bool = False) -> None:
        self._bytecode = bytecode
        self.modules: set[str] = set()  # that it refers to, or that its code imports
        self.code: list[CodeType] = []  # of the functions that it holds by value
        self.on_device = ""  # describes one of its tensors that is on a GPU
        self._pickler = Pickler(io.BytesIO())
        digest, pending = xxh3_128(), [(name, root)]
        seen: dict[int, tuple[int, Any]] = {}  # holds each value, so that no id is used again
        while pending:
            label, value = pending.pop()
            kind = type(value)
            if kind is Variable:
                pending.append((value.label, value.value))
            elif kind is bytes:
                digest.update(value)
            elif kind is int:  # repr() has a limit
                digest.update(b"%#x," % value)
            elif kind in _ATOMS:
                digest.update(f"{value!r},".encode())
            elif id(value) in seen:
                digest.update(f"@{seen[id(value)][0]},".encode())
            else:
                if kind not in (tuple, frozenset, CodeType):  # the compiler may merge these
                    seen[id(value)] = len(seen), value
                try:
                    parts = self._parts(label, value)
                except Exception as e:  # the user's objects
                    raise pickle.PicklingError(f"{label} cannot be pickled ({e})") from e
                is_hint = not bytecode and kind.__module__ == "typing"  # Python renames its classes
                digest.update(f"{'' if is_hint else kind.__name__}{len(parts)},".encode())
                pending += ((label, part) for part in parts)
        self.digest = digest.hexdigest()

    def _parts(self, label: str, value: Any) -> list[Any]:
        if type(value) in (list, tuple):
            return list(value)
        if type(value) in (set, frozenset):
            return sorted(value, key=repr)
        if type(value) is dict:
            return [(k, Variable(f"{label}.{k}"[:100], value[k])) for k in sorted(value, key=repr)]
        if not self._bytecode and (parts := self._lasting_parts(value)) is not None:
            return parts
        if isinstance(value, CodeType):
            self._add_imports(value)
            signature = value.co_varnames, value.co_argcount
            return [value.co_code, value.co_consts, value.co_names, signature]
        if isinstance(value, TypeVar):
            return [value.__name__]
        if isinstance(value, ModuleType):
            self.modules.add(value.__name__)
        if is_tensor(value):  # its storage is pickled with its address
            return self._of_tensor(label, value)
        reduced = self._reduced(value)
        if isinstance(reduced, str):  # it is pickled by this name
            self.modules.add(module := lasting(getattr(value, "__module__", None) or "builtins"))
            if not self._bytecode and is_standard(module):  # Python moves its private modules
                module = module.partition(".")[0].lstrip("_")
            return [module, reduced]
        make, arguments, state, items, pairs, *_ = *reduced, None, None, None
        if isinstance(value, FunctionType) and make is not functools.singledispatch:
            attributes, slots = reduced[2]
            loaded = slots.pop("_cloudpickle_submodules")  # libraries load theirs on demand
            self.modules.update(module.__name__ for module in loaded if is_own_module(module))
            self.code.append(value.__code__)
            if not self._bytecode:
                slots = {key: slot for key, slot in slots.items() if key in _SLOTS}
                slots["__annotations__"] = dict(value.__annotations__)  # a wrapper may share them
                slots["__doc__"] = inspect.cleandoc(str(value.__doc__))
            return [value.__code__, attributes, slots]
        if isinstance(value, type) and state:
            own = {k: v for k, v in state[0].items() if callable(v) or not _GENERATED.fullmatch(k)}
            if is_dataclass(value):
                own.pop("__doc__", None)  # by default, it prints the fields' defaults
            if not self._bytecode:
                own = {key: each for key, each in own.items() if _is_written(key, each)}
                own["__doc__"] = inspect.cleandoc(str(own.get("__doc__")))
                own["__annotations__"] = inspect.get_annotations(value)
                members = getattr(value, "__members__", {}) if issubclass(value, Enum) else {}
                own |= {name: member.value for name, member in members.items()}
                return [value.__name__, value.__bases__, Variable(value.__name__, own)]
            return [arguments[:4], Variable(value.__name__, own)]  # without the class's random id
        return [make, arguments, state, tuple(items or ()), dict(pairs or ())]

    def _lasting_parts(self, value: Any) -> list[Any] | None:
        """For the values whose pickles differ among versions of Python. None for others."""
        if isinstance(value, CodeType) and (source := source_of(value)):
            for code in with_inner(value):
                self._add_imports(code)
            return [source]
        if isinstance(value, FunctionType) and _is_pythons_wrapper(value):
            return [
                value.__code__.co_name,
                vars(value)["__wrapped__"],
                {**getattr(value, "registry", {})},
                *_context_managers(value),
            ]
        if type(value) is functools.partial:
            *call, attributes = value.__reduce__()[2]  # `vars` would change its pickle
            return [*call, attributes or {}]
        if isinstance(value, CACHED) and not importable(value):
            return [*self._reduced(value)[1]]  # its attributes are those of its function
        if isinstance(value, PurePath):
            return [str(value)]
        if isinstance(value, Enum):
            return [type(value), value.name, value.value]
        if isinstance(value, Field):
            defaults = (
                each for each in (value.default, value.default_factory) if each is not MISSING
            )
            return [value.name, value.type, *defaults]
        origin = get_origin(value)
        if origin:
            origin = "union" if origin in (Union, UnionType) else origin
            return [origin if isinstance(origin, type) else str(origin), get_args(value)]
        return None

    def _of_tensor(self, label: str, value: Any) -> list[Any]:
        self._reduced(value)  # it refuses one on a GPU
        return _tensor_parts(value)

    def _reduced(self, value: Any) -> Any:
        """Asks in pickle's order."""
        reduced = self._pickler.reducer_override(value)
        if reduced is not NotImplemented:
            return reduced
        if isinstance(value, FunctionType | type):
            return value.__qualname__
        reducer = self._pickler.dispatch_table.get(type(value))
        return reducer(value) if reducer else value.__reduce_ex__(4)

    def _add_imports(self, code: CodeType) -> None:
        module = ""
        for instruction in dis.get_instructions(code):
            if instruction.opname == "IMPORT_NAME":
                self.modules.add(module := instruction.argval)
            elif instruction.opname == "IMPORT_FROM":
                self.modules.add(f"{module}.{instruction.argval}")


class _OnAnyDevice(Contents):
    @override
    def _of_tensor(self, label: str, value: Any) -> list[Any]:
        if value.device.type != "cpu":
            self.on_device = f"{label} holds a tensor on {value.device}"
        return _tensor_parts(value)


class _Partly(_OnAnyDevice):
    """An object of a library that cannot be pickled, such as a client, counts only by its type."""

    @override
    def _parts(self, label: str, value: Any) -> list[Any]:
        home = getattr(value if isinstance(value, FunctionType) else type(value), "__module__", "")
        try:
            if home in _TRANSPARENT or is_own_module(sys.modules.get(home)):
                return super()._parts(label, value)
            whole = _OnAnyDevice(label, value, self._bytecode)
        except Exception:  # the user's objects
            return []
        self.modules |= whole.modules
        self.code += whole.code
        self.on_device = self.on_device or whole.on_device
        return [whole.digest]


def of_uncopied(name: str, root: Any, bytecode: bool = False) -> Contents:
    """For an object that need not be pickled."""
    try:
        return _OnAnyDevice(name, root, bytecode)
    except pickle.PicklingError:
        return _Partly(name, root, bytecode)


def is_standard(module: str) -> bool:
    """Whether it belongs to Python's standard library."""
    top = module.partition(".")[0]
    return top in sys.stdlib_module_names and not is_own_module(sys.modules.get(top))


def _is_pythons(function: FunctionType) -> bool:
    """Whether Python's own code defines it, or has generated it."""
    home = function.__globals__.get("__name__") or ""
    is_generated = function.__code__.co_qualname.startswith("__create_fn__")
    return is_generated or home.startswith("namedtuple_") or is_standard(home)


def _is_pythons_wrapper(function: FunctionType) -> bool:
    """Whether a decorator such as `contextmanager` has made it, and it has no name to go by."""
    return "__wrapped__" in vars(function) and _is_pythons(function) and not importable(function)


def _context_managers(wrapper: FunctionType) -> Iterator[Any]:
    """Those that it enters. One that `contextmanager` has made is given as its call."""
    for each in (cell.cell_contents for cell in wrapper.__closure__ or ()):
        if isinstance(each, ContextDecorator | AsyncContextDecorator):
            is_made = is_standard(type(each).__module__)
            yield [getattr(each, name) for name in ("func", "args", "kwds")] if is_made else each


def _is_written(name: str, attribute: Any) -> bool:
    """Whether the user has given a class this attribute, and not Python."""
    function = inspect.unwrap(attribute) if isinstance(attribute, _METHODS) else None
    if isinstance(function, FunctionType):
        is_chosen = not name.endswith("_") and importable(function)  # such as statistics.mean
        return is_chosen or (not _is_pythons(function) and "__annotate" not in name)
    return not _INTERNAL.fullmatch(name)


def _tensor_parts(value: Any) -> list[Any]:
    data = b""
    if not value.is_meta:
        flat = (value.dequantize() if value.is_quantized else value).detach().to_dense().ravel()
        data = flat.cpu().view(sys.modules["torch"].uint8).numpy().tobytes()
    return [str(value.dtype), tuple(value.shape), data]
