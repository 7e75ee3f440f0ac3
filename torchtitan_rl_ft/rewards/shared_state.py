"""Finds out whether one reward function can leave a result for another, in memory or in a file.

The job repeats a failed call. If an earlier function has left a result for it, that one must be
repeated first, and it may be a paid judge. So a worker lists what each function's code can reach.
Functions are *linked* unless that shows that they have nothing changeable in common.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import gc
import inspect
import itertools
import logging
import os
import re
import sys
from collections.abc import Mapping
from enum import Enum
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any

from torchtitan_rl_ft.plugins.sources import is_users

MAX_OBJECTS = 200_000

_CONSTANT = (str, bytes, int, float, complex, type(None), re.Pattern, PurePath, Enum, range)
_NO_STATE = (*_CONSTANT, logging.Logger, CodeType)
_ASSIGNMENTS = ("STORE_GLOBAL", "STORE_ATTR", "STORE_DEREF", "DELETE_GLOBAL", "DELETE_ATTR")
_ANY_VARIABLE = {"globals", "setattr", "modules", "__dict__", "import_module", "putenv"}
"""Names through which code reaches variables that it does not name."""

_FILE_NAMES = {"open", "read_text", "write_text", "save", "system", "popen", "exec"}
_FILE_LIBRARIES = {
    *("asyncio.subprocess", "concurrent.futures.process", "importlib", "multiprocessing"),
    *("pathlib", "pytest", "runpy", "shutil", "sqlite3", "subprocess", "tempfile", "unittest"),
}
"""Code with one of these may use any file, also through another process."""


class _Reach:
    """The changeable objects and the names that a function can use, with all that it calls."""

    def __init__(self, function: Any) -> None:
        self.objects: dict[int, Any] = {}
        self.names: set[str] = set()
        self.assigned: set[str] = set()
        self.codes: list[CodeType] = []
        self.is_complete, self.uses_files = True, False
        module = getattr(function, "__module__", None) or ""
        self._package = module.partition(".")[0]  # it may be installed, like a library
        self._left, self._seen = [function], {}
        self._modules: list[ModuleType] = []
        while self._left and self.is_complete:
            try:
                self._visit(self._left.pop())
            except Exception:  # a lazy proxy may raise when it is asked for its class
                self.is_complete = False
            if not self._left:  # any of the names may be an attribute of a module
                found = (vars(each).get(name) for each in self._modules for name in self.names)
                self._left = [each for each in found if id(each) not in self._seen]
            self.is_complete &= len(self._seen) < MAX_OBJECTS
        self.is_complete &= not self.names & _ANY_VARIABLE
        self.uses_files |= any(name in _FILE_NAMES or "subprocess" in name for name in self.names)
        if self.names & {"environ", "getenv"}:
            self.objects[id(os.environ)] = os.environ

    def meets(self, other: _Reach) -> bool:
        if not (self.is_complete and other.is_complete) or (self.uses_files and other.uses_files):
            return True
        names = (self.assigned & other.names) | (other.assigned & self.names)
        return bool(names or self.objects.keys() & other.objects.keys())

    def _visit(self, value: Any) -> None:
        if id(value) in self._seen:
            return
        self._seen[id(value)] = value
        self.uses_files |= _is_for_files(value)
        if isinstance(value, _NO_STATE) or inspect.isbuiltin(value):
            owner = getattr(value, "__self__", None)  # as of `results.append`
            self._left += [] if isinstance(owner, ModuleType) else [owner]
        elif isinstance(value, ModuleType):
            if self._is_own(value.__name__, getattr(value, "__file__", None)):
                self._modules.append(value)
        elif isinstance(value, FunctionType):
            self._visit_function(value)
        elif isinstance(value, type):
            file = getattr(sys.modules.get(value.__module__), "__file__", None)
            if self._is_own(value.__module__, file):
                members = (item for name, item in vars(value).items() if not _is_record(name, item))
                self._left += [*members, *value.__bases__]
        else:
            if not isinstance(value, (tuple, frozenset, functools.partial)):
                self.objects[id(value)] = value
            self._left += gc.get_referents(value)

    def _visit_function(self, function: FunctionType) -> None:
        self._left += vars(function).values()  # also the function that a decorator wraps
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # it is empty
                self._left.append(cell.cell_contents)
        if not self._is_own(function.__module__ or "", function.__code__.co_filename):
            return
        self._left += [function.__defaults__, *(function.__kwdefaults__ or {}).values()]
        codes = [function.__code__]
        for code in codes:
            self.codes.append(code)
            codes += filter(inspect.iscode, code.co_consts)
            self.names.update(code.co_names, function.__code__.co_freevars)
            self._left += map(function.__globals__.get, code.co_names)
            for before, step in itertools.pairwise(dis.get_instructions(code)):
                # NumPy's `load` takes a path, whereas JSON's often reads a service's response.
                is_load = step.opcode in dis.hasname and step.argval == "load"
                self.uses_files |= is_load and before.argval != "json"
                is_local = step.argval in code.co_cellvars
                if step.opname in _ASSIGNMENTS and not (step.opname == "STORE_DEREF" and is_local):
                    self.assigned.add(step.argval)
                elif step.opname == "IMPORT_NAME":  # its module may not be loaded yet
                    self.is_complete &= step.argval in sys.modules or _is_library(step.argval)
                    self._left.append(sys.modules.get(step.argval))

    def _is_own(self, module: str, file: str | None) -> bool:
        if module.partition(".")[0] == self._package:
            return True
        return file is not None and not file.startswith("<frozen") and is_users(file, module)


def _is_for_files(value: Any) -> bool:
    if isinstance(value, ModuleType):
        module = value.__name__
    else:
        module = (value if isinstance(value, (FunctionType, type)) else type(value)).__module__
    return not _FILE_LIBRARIES.isdisjoint((module, str(module).partition(".")[0]))


def _is_record(name: str, member: Any) -> bool:
    """Python's own notes in a class, such as `__annotations__`."""
    return name.startswith("__") and not callable(member)


def _is_library(module: str) -> bool:
    return module.partition(".")[0] in sys.stdlib_module_names


def reachable_code(function: Any) -> list[CodeType]:
    """The user's own code that a call of `function` can run."""
    return _Reach(function).codes


def linked_sets(functions: Mapping[str, Any]) -> dict[str, int]:
    """A number for each function, by its spec. Linked functions have the same."""
    numbers = {spec: i for i, spec in enumerate(functions)}
    if len(functions) < 2:
        return numbers
    reach = {spec: _Reach(function) for spec, function in functions.items()}
    for one in functions:
        for other in functions:
            if reach[one].meets(reach[other]):
                old, new = numbers[other], numbers[one]
                numbers = {spec: new if n == old else n for spec, n in numbers.items()}
    return numbers
