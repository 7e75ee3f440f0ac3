"""Gives the source of a function's code in a form that is the same under every Python.

It leaves out comments, line numbers and formatting.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import linecache
import tokenize
import warnings
from collections.abc import Iterator
from types import CodeType
from typing import Any

_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda

_known: dict[int, tuple[CodeType, str]] = {}
"""By the id of a code. The user may edit its file while the script runs."""


def source_of(code: CodeType) -> str:
    """Empty if no source is known to have given this code, as after `exec`."""
    if id(code) not in _known:
        found = [node for node in _functions_beside(code) if _defines(node, code)]
        _known[id(code)] = code, "".join(map(_dumped, found))
    return _known[id(code)][1]


def with_inner(code: CodeType) -> Iterator[CodeType]:
    yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from with_inner(inner)


def _functions_beside(code: CodeType) -> list[_Function]:
    file = code.co_filename
    match linecache.cache.get(file):
        case (_, None, lines, _) if file not in ("<string>", "<stdin>"):  # a notebook's cell
            return _parsed("".join(lines))[0]
    with contextlib.suppress(OSError, SyntaxError, ValueError), tokenize.open(file) as stream:
        functions, codes = _parsed(stream.read())
        if code in codes:  # or else the file has changed since Python read it
            return functions
    return []


@functools.lru_cache(32)
def _parsed(text: str) -> tuple[list[_Function], set[CodeType]]:
    with contextlib.suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Python has shown them
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        codes = {*with_inner(compile(text, "", "exec", flags, dont_inherit=True))}
        return [node for node in ast.walk(ast.parse(text)) if isinstance(node, _Function)], codes
    return [], set()


def _defines(node: _Function, code: CodeType) -> bool:
    """Several lambdas can begin on one line. One that encloses the code's own counts too."""
    if not isinstance(node, ast.Lambda):
        first = min(each.lineno for each in (node, *node.decorator_list))
        return (node.name, first) == (code.co_name, code.co_firstlineno)
    if ("<lambda>", node.lineno) != (code.co_name, code.co_firstlineno):
        return False
    start, end = (node.lineno, node.col_offset), (node.end_lineno or 0, node.end_col_offset or 0)
    starts = [(line or 0, at or 0) for line, _, at, until in code.co_positions() if until]
    if not starts:  # it only returns a constant
        is_other = isinstance(node.body, ast.Constant) and node.body.value not in code.co_consts
        return not (is_other or any(isinstance(each, ast.Name) for each in ast.walk(node.body)))
    return all(start <= each < end for each in starts)


def _dumped(node: Any) -> str:
    """Unlike `ast.dump`, without empty fields, which each Python adds to."""
    if isinstance(node, ast.Constant):
        return f"{node.value:#x}" if type(node.value) is int else ascii(node.value)
    if isinstance(node, ast.JoinedStr):  # some Pythons add empty texts, or split them
        parts = (
            n.value if isinstance(n, ast.Constant) else f"\0{_dumped(n)}\0" for n in node.values
        )
        return f"f{''.join(map(str, parts))!a}"
    if isinstance(node, list):
        return f"[{','.join(map(_dumped, node))}]"
    if not isinstance(node, ast.AST):
        return ascii(node)
    fields = ((name, value) for name, value in ast.iter_fields(node) if value not in (None, []))
    return f"{type(node).__name__}({','.join(f'{name}={_dumped(v)}' for name, v in fields)})"
