"""Finds what a script has changed in its own modules. The job imports them afresh, without that."""

from __future__ import annotations

import ast
import contextlib
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import ModuleType

from torchtitan_rl_ft.api.pickling import is_own_module

_FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef


def changed_variables(modules: Iterable[str]) -> Iterator[str]:
    """As "module.name", in the user's `modules` and in those that they have imported."""
    names = sorted(modules)
    for name in names:  # the list grows
        module = sys.modules.get(name)
        if module is None or not is_own_module(module):
            continue
        with contextlib.suppress(OSError, SyntaxError, ValueError):  # it has no readable source
            tree = ast.parse(Path(str(module.__file__)).read_bytes())
            for variable, written in _literals(tree):
                value = vars(module).get(variable, written)
                if type(value) is not type(written) or value != written:
                    yield f"{name}.{variable}"
        imported = {v.__name__ for v in vars(module).values() if isinstance(v, ModuleType)}
        names += sorted(imported - {*names})


def _literals(tree: ast.Module) -> Iterator[tuple[str, object]]:
    """The variables that are set to a literal, and that the import cannot change afterwards."""
    uses = _names_at_import(tree)
    for statement in tree.body:
        match statement:
            case ast.Assign([ast.Name(name)], text) | ast.AnnAssign(ast.Name(name), _, text) if (
                text
            ):
                try:
                    value = ast.literal_eval(text)
                except (ValueError, TypeError):
                    continue
                counts = ast.AST if isinstance(value, list | dict | set) else ast.Store
                if sum(use.id == name and isinstance(use.ctx, counts) for use in uses) == 1:
                    yield name, value


def _names_at_import(tree: ast.Module) -> list[ast.Name]:
    """Those in the top-level code, and in the functions and classes that it mentions."""
    unused = {s.name: s for s in tree.body if isinstance(s, _FUNCTIONS | ast.ClassDef)}
    nodes: list[ast.AST] = [s for s in tree.body if s not in unused.values()]
    nodes += [decorator for s in unused.values() for decorator in s.decorator_list]
    for node in nodes:  # the list grows
        nodes += ast.iter_child_nodes(node)
        if isinstance(node, ast.Name) and node.id in unused:
            nodes.append(unused.pop(node.id))
    return [node for node in nodes if isinstance(node, ast.Name)]
