"""Reads from compiled code which names it mentions and which it assigns."""

from __future__ import annotations

import contextlib
import dis
import inspect
import pathlib
import sys
import traceback
from collections.abc import Collection, Iterable, Iterator
from types import CodeType

from torchtitan_rl_ft.api.pickling import is_own_module
from torchtitan_rl_ft.config.derived.plugin_spec import SCRIPT


def mentioned(code: Iterable[CodeType]) -> set[str]:
    """Variables, attributes and strings."""
    words = ((*each.co_names, *each.co_consts) for each in _with_inner(code))
    return {word for some in words for word in some if isinstance(word, str)}


def assigned(code: Iterable[CodeType]) -> set[str]:
    """Attributes and `global` variables, but not those of a constructor."""
    return {
        instruction.argval
        for each in _with_inner(code)
        if each.co_name not in ("__init__", "__post_init__")
        for instruction in dis.get_instructions(each)
        if instruction.opname in ("STORE_ATTR", "STORE_GLOBAL")
    }


def stores_items(code: CodeType) -> bool:
    return "setdefault" in code.co_names or any(
        instruction.opname == "STORE_SUBSCR" for instruction in dis.get_instructions(code)
    )


def of_script(without: Collection[str]) -> list[CodeType]:
    """The script or the notebook's cells, and the user's imported modules `without` those named."""
    stack = traceback.walk_stack(inspect.currentframe())
    found = [frame.f_code for frame, _ in stack if frame.f_globals.get("__name__") == SCRIPT]
    cells = vars(sys.modules[SCRIPT]).get("_ih", ())  # IPython's history
    files = [m.__file__ for n, m in [*sys.modules.items()] if n not in without and is_own_module(m)]
    for source in (*cells, *map(pathlib.Path, map(str, files))):
        with contextlib.suppress(OSError, SyntaxError, ValueError):
            text = source if isinstance(source, str) else source.read_bytes()
            found.append(compile(text, "<unknown>", "exec", dont_inherit=True))
    return found


def _with_inner(code: Iterable[CodeType]) -> Iterator[CodeType]:
    for each in code:
        yield each
        yield from _with_inner(inner for inner in each.co_consts if isinstance(inner, CodeType))
