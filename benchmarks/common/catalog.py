"""Finds the benchmarks without importing them."""

from __future__ import annotations

import ast
import re

from benchmarks import ROOT

FOLDER = ROOT / "benchmarks"


def summaries() -> dict[str, str]:
    """The first line of each benchmark's docstring, by the NAME of `python -m benchmarks.NAME`.

    A module is a benchmark if its docstring shows that command on an indented line.
    """
    found = {}
    for path in (*FOLDER.glob("*.py"), *FOLDER.glob("*/*.py")):
        name = ".".join(path.relative_to(FOLDER).with_suffix("").parts).removesuffix(".__main__")
        source = path.read_text()
        if name != "pages" and re.search(rf"\n +python -m benchmarks\.{re.escape(name)}\s", source):
            found[name] = (ast.get_docstring(ast.parse(source)) or "").partition("\n")[0]
    return dict(sorted(found.items()))
