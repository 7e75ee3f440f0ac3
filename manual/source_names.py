"""Finds the definition of a name in the package's source, because some modules import torch."""

from __future__ import annotations

import ast
import functools
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[1]
PACKAGE = "torchtitan_rl_ft"

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Definition:
    name: str
    node: ast.stmt
    docstring: str
    module: str

    @property
    def members(self) -> dict[str, Definition]:
        body = self.node.body if isinstance(self.node, ast.ClassDef) else []
        return {member.name: member for member in _definitions(body, self.module)}


def file_of(module: str) -> Path:
    path = ROOT.joinpath(*module.split("."))
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


def find(module: str, name: str) -> Definition:
    """The definition of a module's name, following imports. Raises LookupError."""
    tree = _parse(module)
    for definition in _definitions(tree.body, module):
        if definition.name == name:
            return definition
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    for wanted in (name, "*"):
        for node in imports:
            if node.module and any(alias.name == wanted for alias in node.names):
                return find(node.module, name)
    raise LookupError(f"{module} does not define or import {name}")


@functools.cache
def _parse(module: str) -> ast.Module:
    return ast.parse(file_of(module).read_bytes())


def _definitions(body: list[ast.stmt], module: str) -> Iterator[Definition]:
    for node, following in zip(body, [*body[1:], None], strict=False):
        match node:
            case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef():
                yield Definition(node.name, node, ast.get_docstring(node) or "", module)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                yield Definition(name, node, _text(following), module)


def _text(node: ast.stmt | None) -> str:
    match node:
        case ast.Expr(value=ast.Constant(value=str(text))):
            return inspect.cleandoc(text)
    return ""
