"""Generates python-api.md and compatibility.md from their templates and the docstrings.

In python_api.template, a line `@names A B` becomes the full entries of top-level names. In
compatibility.template, `@modules a b` lists those names of submodule_names.txt that are in these
subpackages.
"""

from __future__ import annotations

import ast
import copy
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import torchtitan_rl_ft
from manual.source_names import PACKAGE, ROOT, Definition, Function, file_of, find

API_TEMPLATE = Path(__file__).with_suffix(".template")
COMPATIBILITY_TEMPLATE = API_TEMPLATE.with_stem("compatibility")
SUBMODULE_NAMES = API_TEMPLATE.with_name("submodule_names.txt")
WIDTH = 110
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


def render_compatibility() -> str:
    """Return the page that lists the names which releases have documented in submodules.

    Raises:
        LookupError: The template leaves out a module that has such a name.
    """
    modules, lines = _submodule_names(), []
    for line in COMPATIBILITY_TEMPLATE.read_text(encoding="utf-8").splitlines():
        blocks = [line]
        match line.split():
            case ["@modules", *listed]:
                found = [m for p in listed for m in modules if f"{m}.".startswith(f"{p}.")]
                blocks = [_module(module, modules.pop(module)) for module in found]
        lines.append("\n\n".join(blocks))
    if modules:
        raise LookupError(f"add {', '.join(modules)} to {COMPATIBILITY_TEMPLATE}")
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
        if names and names[0].startswith("_"):  # a private base shows only as its fields
            members[:0] = [m.node for m in find(found.module, names.pop(0)).members.values()]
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


def _submodule_names() -> dict[str, dict[str, list[str]]]:
    """module -> name -> members. An empty member stands for a call of the name itself."""
    found: dict[str, dict[str, list[str]]] = {}
    for line in SUBMODULE_NAMES.read_text(encoding="utf-8").split():
        module, _, path = line.partition(":")
        name, _, member = path.partition(".")
        found.setdefault(module, {}).setdefault(name, []).append(member)
    return found


def _module(module: str, names: dict[str, list[str]]) -> str:
    module = f"{PACKAGE}.{module}"
    lines = [f"[`{module}`](../../{file_of(module).relative_to(ROOT)})", ""]
    for name, members in names.items():
        found = find(module, name)
        if name in torchtitan_rl_ft.__all__ and found == find(PACKAGE, name):
            lines.append(f"* [`{name}`](python-api.md#{name.lower()})")
        else:
            lines.append(_item(found, "", constructor="" in members))
            lines += [_item(found.member(member), "  ") for member in members if member]
    return "\n".join(lines)


def _item(found: Definition, indent: str, constructor: bool = False) -> str:
    """A name with its parameters, and the first paragraph of its docstring."""
    text, node = found.name, (found.members.get("__init__", found) if constructor else found).node
    if isinstance(node, Function) and "property" not in map(ast.unparse, node.decorator_list):
        arguments = copy.deepcopy(node.args)
        arguments.args = [a for a in arguments.args if a.arg not in ("self", "cls")]
        for argument in ast.walk(arguments):
            if isinstance(argument, ast.arg):
                argument.annotation = None
        text = (
            f"{'async ' * isinstance(node, ast.AsyncFunctionDef)}{text}({ast.unparse(arguments)})"
        )
    purpose = " ".join(found.docstring.partition("\n\n")[0].split())
    return textwrap.fill(
        f"`{text}`: {purpose}".removesuffix(": "),
        WIDTH,
        initial_indent=f"{indent}* ",
        subsequent_indent=f"{indent}  ",
        break_long_words=False,
        break_on_hyphens=False,
    )
