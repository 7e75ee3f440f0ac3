"""Copies a script's objects by value, together with the user's modules that they use.

cloudpickle alone would copy all variables of such a module, give its functions other globals than
the module has, and let an import statement inside a function find the file instead.
"""

from __future__ import annotations

import contextlib
import dis
import importlib.util
import operator
import pickle
import sys
from collections.abc import Callable, Collection, Generator, Iterator
from types import CodeType, FunctionType, ModuleType
from typing import IO, Any, override

import cloudpickle

from torchtitan_rl_ft.cli.api.pickling import CACHED, Call, Pickler, Variable, as_setting, result_of
from torchtitan_rl_ft.cli.api.source_text import with_inner
from torchtitan_rl_ft.task.plugins import objects

_REFLECTION = {"getattr", "vars", "dir", "__dict__"}
"""Code with one of these may read any variable of a module that it holds."""


class _Later:
    """Pickles as what `make` returns when its turn comes."""

    def __init__(self, make: Callable[[], Any]) -> None:
        self._make = make

    def __reduce__(self) -> Any:
        return operator.getitem, ((self._make(),), 0)


class Copier(Pickler):
    def __init__(self, file: IO[bytes], modules: Collection[str]) -> None:
        """`modules` are the imported ones to copy."""
        super().__init__(file)
        self._modules = modules
        self._words: set[str] = set()  # all that the copied code names
        self._copied: dict[str, set[str]] = {}  # the variables of each module in use
        self._held: set[str] = set()  # the modules that the copies can get at as objects
        self._whole: set[str] = set()  # those whose functions call `globals` or `eval`
        self._labels = ["it"]  # of the variables that are being pickled, innermost last

    def include(self, modules: Collection[str], words: Collection[str]) -> None:
        """Also copy the variables with these names, for code that the job will import."""
        self._words.update(words)
        for name in modules:
            self._copied.setdefault(name, set())

    def write(self, named: dict[str, Any]) -> None:
        """Write a file for task/plugins/objects.py. Raises PicklingError, which names the
        variable."""
        variables = {name: Variable(name, value) for name, value in named.items()}
        whole = Call(operator.getitem, (variables, _Later(self._variables)), 0)
        try:
            with _by_value(self._modules):
                self.dump((whole, self._definitions, self._sources))  # the first fills the others
        except Exception as e:  # the user's objects
            raise pickle.PicklingError(f"{self._labels[-1]} cannot be pickled ({e})") from e

    @override
    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, Variable):
            self._labels.append(obj.label)
            return *obj.__reduce__(), None, self._leaving()
        if isinstance(obj, ModuleType) and obj.__name__ in self._modules:
            self._held.add(obj.__name__)
            return self._module(obj.__name__).__reduce__()
        if isinstance(obj, CodeType):
            self._words.update(words_of(obj))
        elif isinstance(obj, FunctionType | type | CACHED) and obj.__module__ in self._modules:
            self._words.add(getattr(obj, "__qualname__", "").partition(".")[0])  # for plain pickle
            self._copied.setdefault(obj.__module__, set())
        return super().reducer_override(obj)

    def _leaving(self) -> Iterator[Any]:
        """The items of a variable. It has none, but pickle asks for them after its value."""
        self._labels.pop()
        yield from ()

    def _module(self, name: str) -> Call:
        self._copied.setdefault(name, set())
        module, parent = sys.modules[name], name.rpartition(".")[0]
        package = self._module(parent) if parent in self._modules else None
        path = vars(module).get("__path__")
        return Call(objects.module, name, module.__file__, path and tuple(path), package)

    @override
    def _function(self, function: FunctionType, reduced: Any) -> Any:
        make, (code, namespace, *arguments), *rest = super()._function(function, reduced)
        for name in _imports(code, function.__globals__.get("__package__")):
            if name in self._modules:
                self._held.add(name)
                self._copied.setdefault(name, set())
        home = function.__globals__.get("__name__", "")
        if home in self._modules and function.__globals__ is vars(sys.modules[home]):
            namespace = Call(vars, self._module(home))
            if {"globals", "eval"}.intersection(words_of(code)):
                self._whole.add(home)
        return make, (code, namespace, *arguments), *rest

    @override
    def _keeps_result(self, function: Any) -> bool:
        """A module's result may come from a variable that the script has changed since."""
        if function.__module__ in self._modules:
            return bool(as_setting(result_of(function)))
        return super()._keeps_result(function)

    def _variables(self) -> list[Any]:
        """Sets the modules' variables that the code so far names. Those may hold further code."""
        found, rests = [], []
        whole = self._whole | (self._held if self._words & _REFLECTION else set())
        for name, copied in [*self._copied.items()]:
            module, variables = self._module(name), vars(sys.modules[name])
            for key in sorted(key for key in variables.keys() - copied if key[:2] != "__"):
                value = variables[key]
                if key in self._words or (name in whole and not isinstance(value, ModuleType)):
                    copied.add(key)
                    found.append(Call(setattr, module, key, Variable(f"{name}.{key}", value)))
            rests.append(Call(setattr, module, objects.UNCOPIED, variables.keys() - copied))
        return [*found, _Later(self._variables)] if found else rests


def words_of(code: CodeType) -> Iterator[str]:
    """The variables, attributes and modules that it names, also in its inner functions."""
    for each in with_inner(code):
        yield from (word for name in each.co_names for word in name.split("."))


def _imports(code: CodeType, package: str | None) -> Iterator[str]:
    """The modules that its import statements may name, with their packages."""
    for each in with_inner(code):
        steps = [step for step in dis.get_instructions(each) if step.opname != "EXTENDED_ARG"]
        for level, names, step in zip(steps, steps[1:], steps[2:], strict=False):
            if step.opname == "IMPORT_NAME" and (package or not level.argval):
                module = importlib.util.resolve_name("." * level.argval + step.argval, package)
                yield from (module.rsplit(".", n)[0] for n in range(module.count(".") + 1))
                yield from (f"{module}.{name}" for name in names.argval or ())


@contextlib.contextmanager
def _by_value(modules: Collection[str]) -> Generator[None]:
    with contextlib.ExitStack() as stack:
        for name in {*modules} - cloudpickle.list_registry_pickle_by_value():
            cloudpickle.register_pickle_by_value(sys.modules[name])
            stack.callback(cloudpickle.unregister_pickle_by_value, sys.modules[name])
        yield
