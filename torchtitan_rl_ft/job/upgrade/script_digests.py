"""Finds the digests under which a run of 0.4.0 to 0.6.0 knows the objects of its script.

Those releases digested bytecode. Under the run's own Python, the script computes such digests too,
and they show any edit. Under another one, only the source that the run happens to have can show it.
"""

from __future__ import annotations

import ast
import contextlib
import os
import pickle
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.run_folder import CALLER_ENV
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.task.plugins import objects
from torchtitan_rl_ft.task.plugins.sources import copy_of

_Named = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def aliases(inputs: Path | None) -> dict[str, str]:
    """By each digest of this process's script, the one that the run would hold if nothing was
    edited. `inputs` are those of its last job, and a download has none. Raises OSError."""
    now, found = objects.index(), dict(objects.index()["bytecode"])
    stored = objects.index_in(inputs / objects.FOLDER) if inputs else {}
    if inputs is None or stored.get("python", now["python"]) == now["python"]:
        return found
    trees = _scripts(inputs)
    for name, stub in now["sources"].items():
        was, current = (_definition(tree, name) for tree in trees)
        if name in stored["sources"] and was in ([], current):
            found[stub] = stored["sources"][name]
    for plugin, values in now["values"].items():
        for name, was in stored.get("values", {}).get(plugin, {}).items():
            if name in values and found[values[name]] != values[name]:  # it is no plain value
                found[values[name]] = was
    return found


def _scripts(inputs: Path) -> list[ast.Module]:
    """The script as the run has it, and as it is now. Both are empty if one is unknown."""
    path = os.getenv(CALLER_ENV)
    if path:
        for text in _stored_texts(inputs, path):
            with contextlib.suppress(SyntaxError, ValueError):
                return [ast.parse(text), ast.parse(Path(path).read_bytes())]
    return [ast.Module([], [])] * 2


def _stored_texts(inputs: Path, path: str) -> Iterator[bytes | str]:
    """A job kept the files near its modules, and each pickle has its sources for tracebacks."""
    copy = copy_of(path, inputs)
    if copy.is_file():
        yield copy.read_bytes()
    for file in glob(inputs / objects.FOLDER, "*.pickle"):
        sources = {}
        with open(file, "rb") as stream, contextlib.suppress(Exception):  # any class may be in it
            _, _, sources = _Skimmer(stream).load()
        for name, lines in sources.items():
            if os.path.basename(name) == os.path.basename(path):
                yield "".join(lines)


def _definition(script: ast.Module, name: str) -> list[str]:
    """The functions or classes that may be the object `name`, and the script's statements that set
    what they use."""
    names = {name, re.sub(r"_\d+$", "", name)}
    found: list[ast.AST] = [
        node
        for node in ast.walk(script)
        if (isinstance(node, _Named) and node.name in names)
        or (isinstance(node, ast.Lambda) and "lambda" in names)
    ]
    for node in found:  # the list grows
        used = {each.id for each in ast.walk(node) if isinstance(each, ast.Name)} - _locals(node)
        found += [each for each in script.body if used & _set_by(each) and each not in found]
    return sorted(map(ast.dump, found))


def _locals(node: ast.AST) -> set[str]:
    """Return the names that a function or class binds itself, and so does not take from the
    script."""
    if not isinstance(node, _Named | ast.Lambda):
        return set()
    inner = list(ast.walk(node))
    stored = {n.id for n in inner if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Store)}
    return stored | {each.arg for each in inner if isinstance(each, ast.arg)}


def _set_by(statement: ast.stmt) -> set[str]:
    """Return the names that a statement at the script's top level sets."""
    match statement:
        case ast.Assign(targets):
            pass
        case ast.AugAssign(target) | ast.AnnAssign(target):
            targets = [target]
        case _:
            return {statement.name} if isinstance(statement, _Named) else set()
    return {n.id for each in targets for n in ast.walk(each) if isinstance(n, ast.Name)}


class _Absorbing(type):
    def __call__(cls, *_: Any, **__: Any) -> Any:
        return cls

    __setstate__ = __setitem__ = extend = __call__


class _Anything(metaclass=_Absorbing):
    """Stands in for every class of a pickle, and ignores whatever is done to it."""

    def __new__(cls, *_: Any, **__: Any) -> Any:
        return cls


class _Skimmer(pickle.Unpickler):
    """Reads a pickle's plain values, and runs none of its code."""

    def find_class(self, module_name: str, global_name: str) -> Any:
        return _Anything

    def persistent_load(self, pid: Any) -> Any:
        return _Anything
