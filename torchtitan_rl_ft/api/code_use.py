"""Reads from compiled code which names it mentions and which it assigns."""

from __future__ import annotations

import contextlib
import dis
import inspect
import itertools
import pathlib
import sys
import traceback
from collections.abc import Collection, Iterable, Iterator
from types import CodeType

from torchtitan_rl_ft.api.pickling import is_own_module
from torchtitan_rl_ft.config.derived.plugin_spec import SCRIPT


def mentioned(code: Iterable[CodeType]) -> set[str]:
    """Variables, attributes, strings and keyword arguments."""
    return {word for each in _with_inner(code) for word in _words((each.co_names, each.co_consts))}


def assigned(code: Iterable[CodeType]) -> set[str]:
    """Attributes and `global` variables, but not those of a constructor."""
    return {
        instruction.argval
        for each in _with_inner(code)
        if each.co_name not in ("__init__", "__post_init__")
        for instruction in dis.get_instructions(each)
        if instruction.opname in ("STORE_ATTR", "STORE_GLOBAL")
    }


def deleted(code: Iterable[CodeType]) -> set[str]:
    """Attributes and `global` variables."""
    found = set[str]()
    for each in _with_inner(code):
        steps = dis.get_instructions(each)
        found |= {step.argval for step in steps if step.opname in ("DELETE_ATTR", "DELETE_GLOBAL")}
        found.update(_words(each.co_consts) if "delattr" in each.co_names else ())
    return found


def opened(code: Iterable[CodeType]) -> set[str]:
    """Each `x` of `setattr(x, ...)` and `vars(x)`."""
    return {
        str(second.argval)
        for each in _with_inner(code)
        for first, second in itertools.pairwise(dis.get_instructions(each))
        if first.argval in ("setattr", "vars")
    }


def seeded(code: Iterable[CodeType]) -> set[str]:
    """The modules whose global generators it seeds."""
    found = set[str]()
    for names in (set(each.co_names) for each in _with_inner(code)):
        if names & {"manual_seed", "set_seed", "seed_everything"}:
            found |= {"random", "numpy.random", "torch"}
        elif names >= {"random", "seed"}:
            found |= {"random", "numpy.random"}
    return found & sys.modules.keys()


def in_file(path: str) -> list[CodeType]:
    """All that a file compiles to now. Empty if it cannot be compiled."""
    with contextlib.suppress(OSError, SyntaxError, ValueError):
        code = compile(pathlib.Path(path).read_bytes(), path, "exec", dont_inherit=True)
        return list(_with_inner([code]))
    return []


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


def _words(constant: object) -> Iterator[str]:
    if isinstance(constant, str):
        yield constant
    elif isinstance(constant, tuple | frozenset):
        for each in constant:
            yield from _words(each)


def _with_inner(code: Iterable[CodeType]) -> Iterator[CodeType]:
    for each in code:
        yield each
        yield from _with_inner(inner for inner in each.co_consts if isinstance(inner, CodeType))
