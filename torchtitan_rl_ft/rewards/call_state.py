"""Finds a reward that keeps one call's value in a shared variable while that call waits.

Calls of an `async` reward overlap. If each stores its response in a global and reads it back after
an `await`, it reads another call's response, and scores wrongly without any error. The job makes
such calls one at a time instead.

Only an assignment in the reward's own body counts: to a global, to an attribute or a constant key
of one, or to an attribute of `self`. An assignment in a branch, or after a read of the variable, is
how a client is created once or a counter grows. Calls are meant to share those.
"""

from __future__ import annotations

import dis
import functools
import inspect
from collections.abc import Iterator, Sequence
from types import CodeType
from typing import Any, Literal, NamedTuple

from torchtitan_rl_ft.plugins.awaiting import is_async
from torchtitan_rl_ft.rewards.shared_state import reachable_code


class _Access(NamedTuple):
    kind: Literal["read", "write", "wait"]
    variable: str = ""


def variable_at_risk(function: Any, beside: Sequence[Any] = ()) -> str:
    """A variable that another call can overwrite before `function` reads it, or "".

    Args:
        function: A reward, of any kind.
        beside: The rewards that share its process. A plain one may leave a value for it.
    """
    if not is_async(function) or not (code := _body(function)):
        return ""
    accesses = list(_accesses(code))
    waits = [i for i, access in enumerate(accesses) if access.kind == "wait"]
    if not waits:
        return ""
    for plain in beside:
        if not is_async(plain) and (body := _body(plain)):
            for variable in _overwritten(list(_accesses(body))):
                is_global = not variable.startswith("self.")
                if is_global and _Access("read", variable) in accesses[waits[0] :]:
                    return variable
    for variable, position in _overwritten(accesses).items():
        if position < waits[-1]:
            resumed = next(wait for wait in waits if wait > position)
            read = _Access("read", variable)
            if read in accesses[resumed:] or any(
                read in _accesses(helper) for helper in reachable_code(function) if helper != code
            ):
                return variable
    return ""


def advice(variable: str, concurrency: int) -> str:
    """The warning about `variable`. `concurrency` is the value of `rl.reward_concurrency`."""
    problem = f"a function keeps a call's value in the shared variable `{variable}` during an await"
    if concurrency:
        return (
            f"{problem}, and scores wrongly if another call overwrites it. Use a local variable, "
            "or remove rl.reward_concurrency, so that calls do not overlap"
        )
    return (
        f"{problem}, so its calls do not overlap, which is slower. Use a local variable. If calls "
        "may share that one, set rl.reward_concurrency"
    )


def _body(function: Any) -> CodeType | None:
    """The code that a call runs, behind partials and decorators."""
    while isinstance(function, functools.partial):
        function = function.func
    if not inspect.isroutine(function):
        function = function.__call__
    return getattr(inspect.unwrap(function), "__code__", None)


def _overwritten(accesses: Sequence[_Access]) -> dict[str, int]:
    """The variables whose first access is a write, each with the position of that write."""
    first: dict[str, int] = {}
    for position, access in enumerate(accesses):
        first.setdefault(access.variable, position)
    return {
        name: position for name, position in first.items() if accesses[position].kind == "write"
    }


def _accesses(code: CodeType) -> Iterator[_Access]:
    """What `code` does with shared variables, and where it waits. Skips writes in branches."""
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    branch_end = 0
    for step, second, third in zip(steps, steps[1:], [*steps[2:], steps[-1]], strict=False):
        written = ""
        if "JUMP" in step.opname and "_IF_" in step.opname:
            branch_end = max(branch_end, step.argval)
        elif step.opname in ("GET_AWAITABLE", "GET_ANEXT"):
            yield _Access("wait")
        elif step.opname == "STORE_GLOBAL":
            written = step.argval
        elif owner := _shared_object(step):
            if second.opname == "STORE_ATTR":
                written = f"{owner}.{second.argval}"
            elif (second.opname, third.opname) == ("LOAD_CONST", "STORE_SUBSCR"):
                written = owner
            else:
                yield _Access("read", owner)
                if second.opname in ("LOAD_ATTR", "LOAD_METHOD"):
                    yield _Access("read", f"{owner}.{second.argval}")
        if written and step.offset >= branch_end:
            yield _Access("write", written)


def _shared_object(step: dis.Instruction) -> str:
    """The name of the global, or "self", if `step` loads one."""
    if step.opname == "LOAD_GLOBAL":
        return step.argval
    if "LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF":
        # Python 3.13 joins two instructions on local variables into one.
        last = step.argval[-1] if isinstance(step.argval, tuple) else step.argval
        return "self" if last == "self" else ""
    return ""
