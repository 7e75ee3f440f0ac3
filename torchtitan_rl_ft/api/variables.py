"""Describes the variables of the user's modules, in the script and after a fresh import.

A description is a graph, because one object can have many names. It has digests and no values, so
it can leave its process. As a program, this file imports modules and writes their graph.
"""

from __future__ import annotations

import argparse
import atexit
import builtins
import contextlib
import enum
import functools
import importlib
import inspect
import io
import json
import os
import pickle
import signal
import subprocess
import sys
import tempfile
import threading
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field, is_dataclass
from types import (
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

from torchtitan_rl_ft.api import library_state
from torchtitan_rl_ft.api.contents import Contents
from torchtitan_rl_ft.api.job_process import IN_JOB_ENV
from torchtitan_rl_ft.api.pickling import CACHED, as_setting, is_own_module, result_of
from torchtitan_rl_ft.config.derived.plugin_spec import SCRIPT
from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.exit_codes import transient_if, was_killed
from torchtitan_rl_ft.plugins.loading import describe_error
from torchtitan_rl_ft.plugins.places import ATTRIBUTE, CELL, ITEM, RESULT, Path, Step
from torchtitan_rl_ft.plugins.settings import import_as_script

MAX_ITEMS = 1000
"""A larger list or dict is compared, and sent, as a whole."""

CACHED_RESULT = (RESULT, "")
"""The part of a cached function, if it holds a setting."""

_SEED = 0x5EED_F00D  # no script's
_ATOMS = (str, int, float, bool, bytes, type(None))
_FIXED_ATTRIBUTES = {
    MethodType: ("__func__", "__self__"),
    classmethod: ("__func__",),
    staticmethod: ("__func__",),
    property: ("fget", "fset"),
    functools.cached_property: ("func",),
    functools.partial: ("func", "args", "keywords"),
}


class Kind(enum.Enum):
    ATOM = "a number, a text or None"
    WHOLE = "an object that is compared by its pickle"
    OPEN = "a container, or the user's own object, class or function; its parts can be set"
    FIXED = "a tuple or a wrapper; it must be replaced to change a part"
    RESOURCE = "a library's object that cannot be pickled, such as a client or a lock"


@dataclass(eq=False)
class Node:
    kind: Kind
    type_name: str
    label: str = ""
    """With the type and the parts, it tells two values apart."""

    version: str = ""
    """The digest of a function's code."""

    parts: dict[Step, Node] = field(default_factory=dict)
    value: Any = None
    """This and the fields below exist only in the process that has built the graph."""

    modules: set[str] = field(default_factory=set)
    code: list[CodeType] = field(default_factory=list)

    def looks_like(self, other: Node | None) -> bool:
        return other is not None and (self.type_name, self.label) == (other.type_name, other.label)


class Graph:
    def __init__(self, packages: set[str], script_name: str = "") -> None:
        """`packages` hold a plug-in, and so count as the user's even if they are installed. With a
        `script_name`, the script is described as the module that an import of its file gives."""
        self.packages, self.script_name = packages, script_name
        self.modules: dict[str, Node] = {}
        self.errors: dict[str, str] = {}  # by the module whose import has failed
        self.builtins = set(vars(builtins))  # the names
        self._nodes: dict[int, Node] = {}  # each holds its value, so that no id is used again

    def module(self, name: str) -> Any:
        return sys.modules.get(SCRIPT if name and name == self.script_name else name)

    def home(self, module: object) -> str:
        """The name to use for a `__module__`."""
        return self.script_name or SCRIPT if module == SCRIPT else str(module)

    def is_own(self, name: str) -> bool:
        module = self.module(name)
        if module is sys.modules[SCRIPT] and name != self.script_name:
            return False
        is_named = name.partition(".")[0] in self.packages
        return is_own_module(module) or (is_named and bool(getattr(module, "__file__", None)))

    def add(self, name: str) -> Node:
        """Describe a module of this process."""
        if name not in self.modules:
            root = self.modules[name] = Node(Kind.OPEN, "module")
            pending = [(root, _variables(self.module(name)))]
            for owner, parts in pending:  # the list grows
                for step, value in parts.items():
                    if id(value) not in self._nodes:
                        self._nodes[id(value)], inner = _describe(value, self)
                        pending.append((self._nodes[id(value)], inner))
                    owner.parts[step] = self._nodes[id(value)]
        return self.modules[name]

    def at(self, path: Path) -> Node | None:
        node = self.modules.get(path[0][1])
        for step in path[1:]:
            node = node and node.parts.get(step)
        return node

    def cached(self) -> list[Node]:
        return [node for node in self._nodes.values() if type(node.value) is CACHED]

    def __getstate__(self) -> Any:
        """Flat, because a chain of objects may be longer than the recursion limit."""
        nodes = [*self.modules.values(), *self._nodes.values()]
        number = {node: n for n, node in enumerate(nodes)}
        rows = [
            (n.kind, n.type_name, n.label, n.version, {s: number[p] for s, p in n.parts.items()})
            for n in nodes
        ]
        return list(self.modules), self.errors, self.builtins, rows

    def __setstate__(self, state: Any) -> None:
        names, self.errors, self.builtins, rows = state
        nodes = [Node(*row[:4]) for row in rows]
        for node, (*_, parts) in zip(nodes, rows, strict=True):
            node.parts = {step: nodes[n] for step, n in parts.items()}
        self.modules = dict(zip(names, nodes, strict=False))


def _variables(module: ModuleType) -> dict[Step, Any]:
    """A package's submodules are left out: they appear whenever something imports them."""
    return {
        (ATTRIBUTE, name): value
        for name, value in list(vars(module).items())
        if name.isidentifier() and not _is_special(name)
        if value is not sys.modules.get(f"{module.__name__}.{name}", module)
    }


def _describe(value: Any, graph: Graph) -> tuple[Node, dict[Step, Any]]:
    """The node, and the values of its parts."""
    cls = type(value)
    node = Node(Kind.OPEN, f"{graph.home(cls.__module__)}.{cls.__qualname__}", value=value)
    if issubclass(cls, io.IOBase):
        return Node(Kind.RESOURCE, "file", value=value), {}  # a notebook has its own sys.stdout
    if cls is library_state.Observed:
        node.kind = Kind.RESOURCE
        return node, {(ITEM, key): item for key, item in value.items.items()}
    if (parts := library_state.settable(value)) is not None:
        return node, parts
    if cls not in _ATOMS and _belongs_to_library(value, graph):
        return Node(Kind.RESOURCE, node.type_name, value=value), {}
    parts = _parts(node, value, graph)
    if parts is not None:
        return node, parts
    try:
        contents = Contents("", value)
    except pickle.PicklingError:
        node.kind = Kind.RESOURCE
        return node, _public_attributes(value) | library_state.of_resource(value)
    node.kind = Kind.ATOM if cls in _ATOMS else Kind.WHOLE
    node.label, node.modules, node.code = contents.digest, contents.modules, contents.code
    return node, {}


def _parts(node: Node, value: Any, graph: Graph) -> dict[Step, Any] | None:
    """Complete `node` if the value is OPEN or FIXED. None for any other value."""
    cls, is_own = type(value), graph.is_own
    if cls in _FIXED_ATTRIBUTES:
        node.kind = Kind.FIXED
        return {(ATTRIBUTE, name): getattr(value, name) for name in _FIXED_ATTRIBUTES[cls]}
    if issubclass(cls, tuple) and len(value) <= MAX_ITEMS:
        node.kind, node.label = Kind.FIXED, str(len(value))
        return {(ITEM, n): item for n, item in enumerate(value)}
    is_definition = cls in (FunctionType, CACHED) or issubclass(cls, type)
    home = graph.home(getattr(value if is_definition else cls, "__module__", ""))
    namespace = graph.home(value.__globals__.get("__name__")) if cls is FunctionType else home
    if SCRIPT in (home, namespace):
        return None
    node.modules = {name for name in (home, namespace) if is_own(name)}
    if is_definition:
        code_name = value.__code__.co_qualname if cls is FunctionType else ""  # of a wrapper
        node.label = f"{home}.{getattr(value, '__qualname__', '')} {code_name}"
        if cls is not CACHED and is_own(namespace):
            return _parts_of_definition(node, value) | library_state.of_definition(value)
        if not is_own(home):
            return None
        # A library's decorator keeps its own state.
        wrapped = {step: v for step, v in _attributes(value).items() if step[1] == "__wrapped__"}
        if cls is not CACHED:
            if code := getattr(inspect.unwrap(value), "__code__", None):
                node.code, node.version = [code], Contents("", code).digest
            return wrapped | library_state.of_definition(value)
        node.kind, result = Kind.FIXED, result_of(value)
        return wrapped | ({CACHED_RESULT: result} if as_setting(result) else {})
    if issubclass(cls, dict | list):
        keys = list(value) if isinstance(value, dict) else range(len(value))
        if len(keys) > MAX_ITEMS or any(type(key) not in _ATOMS for key in keys):
            return None
        node.label = "" if isinstance(value, dict) else str(len(keys))
        return {(ITEM, key): value[key] for key in keys} | _attributes(value)
    is_record = is_own(home) or is_dataclass(cls) or cls in (argparse.Namespace, SimpleNamespace)
    has_other_state = hasattr(cls, "__getnewargs__") or any(
        getattr(cls, name) not in (getattr(object, name), getattr(SimpleNamespace, name))
        for name in ("__reduce__", "__reduce_ex__")
    )
    if not is_record or has_other_state or issubclass(cls, threading.local):
        return None
    return _attributes(value) | ({(ATTRIBUTE, "__class__"): cls} if is_own(home) else {})


def _parts_of_definition(node: Node, value: Any) -> dict[Step, Any]:
    if isinstance(value, type):
        return {
            (ATTRIBUTE, name): each
            for name, each in vars(value).items()
            if not _is_special(name) or type(each) is FunctionType
        } | {(ATTRIBUTE, "__bases__"): value.__bases__}
    node.code, node.version = [value.__code__], Contents("", value.__code__).digest
    if value.__code__.co_name == "<lambda>":
        node.label += node.version
    parts = {(ATTRIBUTE, name): getattr(value, name) for name in ("__defaults__", "__kwdefaults__")}
    for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # it is empty
            parts[CELL, name] = cell.cell_contents
    return parts | _attributes(value)


def _attributes(value: Any) -> dict[Step, Any]:
    classes = (vars(cls) for cls in type(value).__mro__ if "__slots__" in vars(cls))
    slots = [name for own in classes for name in own if type(own[name]) is MemberDescriptorType]
    found = {}
    for name in (*slots, "__dict__"):
        with contextlib.suppress(AttributeError):
            each = object.__getattribute__(value, name)
            found |= each if name == "__dict__" else {name: each}
    return {(ATTRIBUTE, name): each for name, each in found.items()}


def _public_attributes(resource: Any) -> dict[Step, Any]:
    """What it was configured with. `_base_url` counts if `base_url` is a property."""
    cls, found = type(resource), {}
    if issubclass(cls, dict | list | tuple | deque):  # it holds a resource
        items = resource.items() if isinstance(resource, dict) else enumerate(resource)
        found = {(ITEM, str(key)): item for key, item in items}
    for (_, name), each in _attributes(resource).items():
        public = name.lstrip("_")
        declared = getattr(cls, public, None)
        if isinstance(declared, functools.cached_property):  # it appears at its first use
            continue
        if name == public or isinstance(declared, property):
            found[ATTRIBUTE, public] = each
    return found


def _belongs_to_library(value: Any, graph: Graph) -> bool:
    """Whether it is a library's own state, such as `sys.path` or loguru's `logger`."""
    if callable(value) or type(value).__hash__ not in (None, object.__hash__):
        return False
    package = type(value).__module__.partition(".")[0]
    owners = ["sys"] if package == SCRIPT or graph.is_own(package) else ["sys", package]
    variables = (getattr(sys.modules.get(owner), "__dict__", {}) for owner in owners)
    return type(value) is not ModuleType and any(
        id(value) in map(id, v.values()) for v in variables
    )


def _is_special(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")


def fresh_graph(
    modules: dict[str, str],
    packages: set[str],
    seeded: Collection[str],
    called: Collection[str],
    *,
    quiet: bool,
) -> Graph:
    """Import `modules`, given with their files, in a new interpreter that has this one's arguments,
    environment and search path. It first seeds the generators of the modules `seeded`, always
    alike, and afterwards calls the cached functions with the labels `called`. Raises ConfigError.
    """
    with tempfile.NamedTemporaryFile() as out:
        request = dict(modules=modules, packages=[*packages], arguments=sys.argv, out=out.name)
        request |= dict(seeded=[*seeded], called=[*called])
        output = subprocess.DEVNULL if quiet else None
        with subprocess.Popen(
            [sys.executable, "-c", _PROGRAM.format(search=list(map(str, sys.path)))],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            env=os.environ | {IN_JOB_ENV: "1"},
            start_new_session=True,
        ) as child:
            try:
                child.communicate(json.dumps(request).encode())
            finally:
                with contextlib.suppress(ProcessLookupError):  # also what the imports have started
                    os.killpg(child.pid, signal.SIGKILL)
        if child.returncode:
            problem = (
                f"a new process exited with {child.returncode} while it imported "
                f"{listed(list(modules))}, as the job's workers must. Try that import by itself"
            )
            raise ConfigError(transient_if(was_killed(child.returncode), problem))
        return pickle.load(out)


_PROGRAM = f"import sys; sys.path[:] = {{search}}; from {__name__} import main; main()"


def _call_cached(graph: Graph, modules: Collection[str], labels: Collection[str]) -> None:
    for name in modules:
        graph.add(name)
    for node in graph.cached():
        if node.label in labels:
            with contextlib.suppress(Exception, SystemExit):  # then the script's result is sent
                node.value()


def main() -> None:
    request = json.load(sys.stdin)
    graph = Graph(set(request["packages"]))
    sys.argv[:] = request["arguments"]
    for module in map(importlib.import_module, request["seeded"]):
        (module.manual_seed if module.__name__ == "torch" else module.seed)(_SEED)
    for name, file in request["modules"].items():
        try:
            import_as_script(name, file)
        except (Exception, SystemExit) as e:  # the user's code
            graph.errors[name] = describe_error(e)
    graph.builtins = set(vars(builtins))  # with those that the imports have added
    imported = request["modules"].keys() - graph.errors.keys()
    if request["called"]:
        _call_cached(Graph(graph.packages), imported, request["called"])
    for name in imported:
        graph.add(name)
    with open(request["out"], "wb") as out:
        pickle.dump(graph, out)
    atexit._run_exitfuncs()
    os._exit(0)  # an import may have started a thread
