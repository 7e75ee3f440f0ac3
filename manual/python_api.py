"""Generates python-api.md from its template and the docstrings.

In python_api.template, a line `@names A B` becomes the full entries of top-level names.
"""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import torchtitan_rl_ft
from manual.source_names import PACKAGE, Definition, Function, find

API_TEMPLATE = Path(__file__).with_suffix(".template")
CODE_WIDTH = 88

_LISTS = {"Args": "Arguments", "Attributes": "Attributes", "Raises": "Raises"}


def render_api() -> str:
    """Return the page of the Python API.

    Raises:
        LookupError: The template leaves out a name of the package's `__all__`.
    """
    names, lines = set(torchtitan_rl_ft.__all__), []
    for line in API_TEMPLATE.read_text(encoding="utf-8").splitlines():
        blocks = [line]
        match line.split():
            case ["@names", *listed]:
                names -= set(listed)
                blocks = [block for name in listed for block in _entry(find(PACKAGE, name))]
        lines.append("\n\n".join(blocks))
    if names:
        raise LookupError(f"add {', '.join(sorted(names))} to {API_TEMPLATE}")
    return "\n".join(lines) + "\n"


def _entry(found: Definition) -> Iterator[str]:
    yield f"### `{found.name}`"
    yield _declaration(found)
    yield from _markdown(found.docstring)
    for name, member in found.members.items():
        if isinstance(member.node, Function) and (name == "__call__" or name[0] != "_"):
            yield f"#### `{found.name}.{name}`"
            yield _declaration(member)
            yield from _markdown(member.docstring)


def _declaration(found: Definition) -> str:
    node = found.node
    if isinstance(node, ast.ClassDef):
        names = [*map(ast.unparse, node.bases)]
        members = [member.node for member in found.members.values()]
        bases = f"({', '.join(names)})" if names else ""
        body = [_field(m) for m in members if isinstance(m, ast.AnnAssign)]
        if (init := found.members.get("__init__")) and isinstance(init.node, Function):
            body.append(("\n" if body else "") + _signature(init.node))
        text = "\n" + textwrap.indent("\n".join(body), "    ") if body else " ..."
        text = f"class {node.name}{bases}:{text}"
    else:
        text = _signature(node) if isinstance(node, Function) else ast.unparse(node)
    decorators = "".join(f"@{ast.unparse(d)}\n" for d in getattr(node, "decorator_list", ()))
    return f"```python\n{decorators}{text}\n```".replace("'", '"')


def _field(node: ast.AnnAssign) -> str:
    default = ast.unparse(node.value) if node.value else ""
    if isinstance(node.value, ast.Call):  # dataclasses.field
        given = {keyword.arg: ast.unparse(keyword.value) for keyword in node.value.keywords}
        default = given.get("default") or {"dict": "{}", "list": "[]"}[given["default_factory"]]
    text = f"{ast.unparse(node.target)}: {ast.unparse(node.annotation)}"
    return f"{text} = {default}" if default else text


def _signature(node: Function) -> str:
    start = f"{'async ' * isinstance(node, ast.AsyncFunctionDef)}def {node.name}("
    end = f") -> {ast.unparse(node.returns)}: ..." if node.returns else "): ..."
    parameters = ast.unparse(node.args).replace("=", " = ")
    if len(start + parameters + end) > CODE_WIDTH:
        each = re.split(r", (?=\w+:|[*/])", parameters)
        parameters = "\n" + "".join(f"    {parameter},\n" for parameter in each)
    return start + parameters + end


def _markdown(docstring: str) -> Iterator[str]:
    """The blocks of a docstring in Google's style."""
    purpose, *parts = re.split(r"\n\n(Args|Attributes|Returns|Raises|Example):\n", docstring)
    yield purpose
    for title, text in zip(parts[::2], map(textwrap.dedent, parts[1::2]), strict=True):
        yield f"**{_LISTS.get(title, title)}**"
        if title in _LISTS:
            text = re.sub(r"^(\w+):", r"* `\1`:", text, flags=re.MULTILINE)
            text = text.replace("\n    ", "\n  ")
        yield text
