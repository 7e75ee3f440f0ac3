"""Finds a reward that keeps one call's value in a shared variable while that call waits.

Calls of an `async` reward overlap. If each stores its response in a global and reads it back after
an `await`, it reads another call's response, and scores wrongly without any error.

Only an assignment of a local value in the reward's own body counts: to a global, or to an attribute
or a constant key of a global or of `self`. An assignment in a branch, or after a read of the
variable, is how a client is created once or a counter grows. Calls are meant to share those.
"""

from __future__ import annotations

import dis
import functools
import inspect
from collections.abc import Iterator, Sequence
from types import CodeType
from typing import Any, Literal, NamedTuple

from torchtitan_rl_ft.rewards.shared_state import reachable_code

_SAME_IN_EVERY_CALL = {"self", "args"}
"""Parameters that hold no value of one call. slime passes the job's settings as `args`."""

_RUNS_LATER = {"<lambda>", "<genexpr>"}
"""Code that can run at any time after its creation, for example in a thread during an `await`."""


class _Access(NamedTuple):
    kind: Literal["read", "write", "wait"]
    path: tuple[str, ...] = ()
    """A variable and the way into it, such as `("STATE", "['text']")` or `("self", ".text")`."""


def variable_at_risk(function: Any, beside: Sequence[Any] = ()) -> str:
    """A variable that another call can overwrite before `function` reads it, or "".

    Args:
        function: A reward, of any kind.
        beside: The rewards that share its process. A plain one may leave a value for it.
    """
    accesses = _body_accesses(function)
    waits = [i for i, access in enumerate(accesses) if access.kind == "wait"]
    if not waits:
        return ""
    writes = _overwritten(accesses)
    for other in map(_body_accesses, beside):
        if _Access("wait") not in other:  # it runs before `function` starts
            writes |= {path: -1 for path in _overwritten(other) if path[0] != "self"}
    helpers = reachable_code(function) if writes else []
    for path, position in writes.items():
        later = [wait for wait in waits if wait > position]
        if later and _reads(_with_helpers(accesses[later[0] :], helpers), path):
            return "".join(path)
    return ""


def warning(spec: str, variable: str, *, overlaps: bool) -> str:
    """Tell the user about `variable`. `overlaps` says whether the reward's calls still overlap."""
    problem = (
        f"rl.reward = {spec!r} keeps a call's value in the shared `{variable}` during an await"
    )
    if overlaps:
        return f"{problem}, and scores wrongly if another call overwrites it. Use a local variable"
    return (
        f"{problem}, so each of its workers makes one call at a time, which is slower. Use a local "
        "variable. If overwriting it is harmless, set rl.reward_concurrency = 256"
    )


def _body_accesses(function: Any) -> list[_Access]:
    """The accesses of the code that a call runs, behind partials and decorators."""
    try:
        while isinstance(function := inspect.unwrap(function), functools.partial):
            function = function.func
        if not inspect.isroutine(function):
            function = inspect.unwrap(function.__call__)
        code = getattr(function, "__code__", None)
    except Exception:  # wrappers may form a loop, and a proxy may raise anything
        return []
    return list(_accesses(code)) if isinstance(code, CodeType) else []


def _with_helpers(accesses: list[_Access], helpers: list[CodeType]) -> list[_Access]:
    """Add the accesses of the `helpers` that these name, even indirectly, or that can run later."""
    found = list(accesses)
    while True:
        names = _RUNS_LATER | {part.lstrip(".") for access in found for part in access.path}
        if not (named := [code for code in helpers if code.co_name in names]):
            return found
        helpers = [code for code in helpers if code not in named]
        found += [access for code in named for access in _accesses(code)]


def _reads(accesses: Sequence[_Access], path: tuple[str, ...]) -> bool:
    """Whether one of them reads the variable at `path`, a part of it, or an object that has it."""
    reads = (access.path for access in accesses if access.kind == "read")
    return any(read[: len(path)] == path[: len(read)] and read != ("self",) for read in reads)


def _overwritten(accesses: Sequence[_Access]) -> dict[tuple[str, ...], int]:
    """The variables that are written before any read of them, with the position of the write."""
    return {
        access.path: position
        for position, access in reversed(list(enumerate(accesses)))
        if access.kind == "write" and not _reads(accesses[:position], access.path)
    }


def _accesses(code: CodeType) -> Iterator[_Access]:
    """What `code` does with shared variables, and where it waits.

    A write counts if it is in no branch, and its statement has used a value of this call.
    """
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    same_in_every_call = _SAME_IN_EVERY_CALL.intersection(code.co_varnames[: code.co_argcount])
    branch_end, uses_local = 0, False
    for i, step in enumerate(steps):
        name = step.opname
        # Python 3.13 joins two instructions on local variables into one, with a tuple of names.
        names = tuple(step.argval) if type(step.argval) is tuple else (step.argval,)
        loads_local = "LOAD_FAST" in name or name == "LOAD_DEREF"
        uses_local |= loads_local and not same_in_every_call.issuperset(names)
        access = None
        if name == "JUMP_FORWARD" or ("JUMP" in name and "_IF_" in name):
            branch_end = max(branch_end, names[0])
        elif name in ("GET_AWAITABLE", "GET_ANEXT"):
            access = _Access("wait")
        elif isinstance(step.argval, CodeType):  # a comprehension, a lambda or an inner function
            yield from (each for each in _accesses(step.argval) if each.kind == "read")
        elif name == "STORE_GLOBAL":
            access = _Access("write", names)
        elif name == "LOAD_GLOBAL" or (loads_local and names[-1] == "self"):
            access = _follow(names[-1], steps[i + 1 :])
        if access and (access.kind != "write" or (uses_local and step.offset >= branch_end)):
            yield access
        if name == "POP_TOP" or (name.startswith("STORE_") and not loads_local):
            uses_local = False  # the statement has ended


def _follow(variable: str, steps: Sequence[dis.Instruction]) -> _Access:
    """Follow the attributes and constant keys that `steps` take of a variable just loaded."""
    path, rest = (variable,), iter(steps)
    for step in rest:
        if step.opname in ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR"):
            if step.argval == "get" and path != ("self",):
                break  # it can read any key
            part = f".{step.argval}"
        elif step.opname == "LOAD_CONST":
            part, step = f"[{step.argval!r}]", next(rest, step)
            # `STATE["n"] += 1` copies its operands first. Python 3.14 reads with the operator `[]`.
            if not step.opname.endswith(("_SUBSCR", "COPY")) and step.argrepr != "[]":
                break
        else:
            break
        path += (part,)
        if step.opname.startswith("STORE_"):
            return _Access("write", path)
    return _Access("read", path)
