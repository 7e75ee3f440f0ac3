"""Divides test code into the steps that task/rewards/programs/harness.py runs after the program.

A step is a statement at the top level, or in a block under `if __name__ == "__main__"`. It is a
"test" if it asserts something, and otherwise "setup". If all tests only compare something with a
literal, each becomes a "value" step instead, and the literals stay out of the program's process.
pytest then runs the test functions and classes that no step has run to their end.

An exit of the tests with 0 ends their script. Definitions and the calls that we add still run.
"""

from __future__ import annotations
import __future__

import ast
import functools
import re
import warnings
from collections.abc import Iterator
from typing import Any, NamedTuple, TypeGuard

from torchtitan_rl_ft.task.data.code_tests import UNREADABLE, Assertions, global_names

_FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef
_DEFINITIONS = _FUNCTIONS | ast.ClassDef
_STARTS_RUNNER = re.compile(r"((sys\.)?exit\(|raise SystemExit\()?(unittest|pytest)\.main\(")
_ENDING = re.compile(r"exit|quit|main|SystemExit|[sS]kip(Test|ped)?|importorskip|xfail")
_CANDIDATE, _CHECK = "__candidate__", "__check__"


class Steps(NamedTuple):
    job: dict[str, Any]
    """The fields for the harness."""

    expected: list[Any]
    """The literal of each "value" step."""


@functools.lru_cache(maxsize=8)
def steps_of(tests: Assertions) -> Steps:
    with warnings.catch_warnings(action="ignore"):
        return _steps(tests)


def _steps(tests: Assertions) -> Steps:
    body = list(_flattened(ast.parse(tests.source).body))
    script = {n for n in body if not isinstance(n, _DEFINITIONS | ast.Import | ast.ImportFrom)}
    if tests.entry_point:
        body = _with_check(body, tests.entry_point)
    nodes = [node for statement in body for node in ast.walk(statement)]
    used, _ = global_names(tests.source)
    functions = [node for node in body if isinstance(node, _FUNCTIONS)]
    own = {f.name for f in functions if _asserts(f.body, set())}
    collected = _collected(body, used, own)
    for f in functions:  # such as a `run_tests` that nothing calls
        if _is_plain(f) and f.name not in (*used, *collected) and _asserts(f.body, own):
            body += ast.parse(f"{f.name}()").body
    for f in filter(_is_plain, _global_nodes(body)):
        if f.name in used and f.name in collected:
            f.body += ast.parse(f"__finished__({f.name!r})").body
    are_tests = [_asserts([node], own) for node in body]
    if not (collected or any(are_tests)):
        are_tests[-1] = True
    pairs = {
        node: _comparison(node) for node, is_test in zip(body, are_tests, strict=True) if is_test
    }
    before_a_test = body[: max((i for i, is_test in enumerate(are_tests) if is_test), default=0)]
    may_end_early = _endings([node for node in before_a_test if node not in pairs], tests.names)
    is_literal = not (collected or may_end_early) and all(pairs.values())
    endings = _endings(body, tests.names)
    if not is_literal:
        body = list(map(_Guard().visit, body))
    flags = __future__.annotations.compiler_flag * any(_imports(n, "__future__") for n in body)
    steps, expected = [], []
    for node, is_test in zip(body, are_tests, strict=True):
        if is_literal and (pair := pairs.get(node)):
            code = compile(ast.Expression(pair[0]), "tests.py", "eval", dont_inherit=True)
            is_collection = isinstance(pair[1], list | tuple | set | dict)
            steps.append(("value", code, type(pair[1]).__name__ if is_collection else ""))
            expected.append(pair[1])
        else:
            module = ast.Module([node], [])
            code = compile(module, "tests.py", "exec", flags, dont_inherit=True, optimize=0)
            steps.append(("test" if is_test else "setup", code, node in script))
    job = {
        "steps": steps,
        "collected": collected,
        "modules": tests.modules,
        "imports_program": not tests.entry_point and any(_imports(n, "solution") for n in nodes),
        "uses_any": bool(re.search(r"\bANY\b", tests.source)),
        "mocks_equality": bool(re.search(r"\.__eq__(\.\w+)? *=|__eq__ *= *\S*Mock", tests.source)),
        "endings": endings,
        "may_skip": bool(re.search(r"\.skip|@skip|Skip|xfail|expectedFailure", tests.source)),
    }
    return Steps(job, expected)


def _flattened(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """The statements, without those that check nothing or start a runner in our place."""
    for node in body:
        match node:
            case ast.If(ast.Compare(ast.Name("__name__"), [ast.Eq()], [ast.Constant("__main__")])):
                yield from _flattened(node.body)
            case ast.Expr() | ast.Raise() if _STARTS_RUNNER.match(ast.unparse(node)):
                yield ast.copy_location(ast.Pass(), node)
            case ast.Assert(ast.Constant(True)) | ast.Expr(ast.Constant()):
                yield ast.copy_location(ast.Pass(), node)
            case _:
                yield node


def _endings(body: list[ast.stmt], programs_names: tuple[str, ...]) -> set[tuple[Any, Any]]:
    """The last line and column of each call or `raise` by which the tests exit or skip."""
    found = set()
    for node in (node for statement in body for node in ast.walk(statement)):
        match node:
            case ast.Call(callee) | ast.Raise(ast.Call(callee)) | ast.Raise(callee):
                name = getattr(callee, "id", "") or getattr(callee, "attr", "")
                if _ENDING.fullmatch(name) and name not in programs_names:
                    found.add((node.end_lineno, node.end_col_offset))
    return found


def _with_check(body: list[ast.stmt], entry_point: str) -> list[ast.stmt]:
    """Call HumanEval's `check`, or put its statements in its place if they are plain assertions."""
    first = ast.parse(f"{_CANDIDATE} = {entry_point}").body
    others = [node for node in body if getattr(node, "name", "") != "check"]
    checks = [node for node in body if isinstance(node, ast.FunctionDef) and node.name == "check"]
    if checks and len(parameters := checks[-1].args.args) == 1:
        inner = list(_flattened(checks[-1].body))
        if all(isinstance(node, ast.Assert | ast.Pass) for node in inner):
            for node in (node for each in inner for node in ast.walk(each)):
                if isinstance(node, ast.Name) and node.id == parameters[0].arg:
                    node.id = _CANDIDATE
                elif isinstance(node, ast.arg) and node.arg == parameters[0].arg:
                    node.arg = _CANDIDATE
            return [*first, *others, *inner]
        if "check" not in global_names(ast.unparse(checks[-1]))[0]:
            checks[-1].name = _CHECK  # the program may have a function `check` too
    name = checks[-1].name if checks else "check"
    call = f"assert (__verdict__ := {name}({_CANDIDATE})) is None or __verdict__"
    return [*first, *body, *ast.parse(call).body]


def _collected(body: list[ast.stmt], used: set[str], asserting: set[str]) -> list[str]:
    """The names in which pytest looks for tests. Empty if it would find none."""
    calls = (node.value for node in body if isinstance(node, ast.Expr))
    called = {getattr(call.func, "id", "") for call in calls if isinstance(call, ast.Call)}
    names, has_tests = [], False
    for node in _global_nodes(body):
        if isinstance(node, ast.ClassDef):
            names.append(node.name)
            has_tests |= any(map(_shows_tests, ast.walk(node)))
        elif isinstance(node, ast.Name):
            if isinstance(node.ctx, ast.Store) and node.id not in used:  # as in `test_a = make(1)`
                names.append(node.id)
        elif isinstance(node, _FUNCTIONS) and node.name.startswith("test"):
            # One that the tests use may be a helper, or an argument that raises on purpose.
            checks = [n for n in _global_nodes(node.body) if isinstance(n, ast.Assert | ast.Call)]
            is_marked = any("mark." in ast.unparse(each) for each in node.decorator_list)
            is_test = is_marked or (_is_plain(node) and _asserts(checks, asserting))
            if node.name not in used or (is_test and node.name not in called):
                names.append(node.name)
                has_tests = True
    return names if has_tests else []


def _global_nodes(body: list[Any]) -> Iterator[Any]:
    """All nodes, without the contents of functions and classes."""
    for node in body:
        yield node
        if not isinstance(node, _DEFINITIONS):
            yield from _global_nodes([*ast.iter_child_nodes(node)])


def _is_plain(node: ast.AST) -> TypeGuard[ast.FunctionDef]:
    return isinstance(node, ast.FunctionDef) and not (node.args.args or node.decorator_list)


def _shows_tests(node: ast.AST) -> bool:
    """Whether a class with this node has tests."""
    if isinstance(node, _FUNCTIONS):
        return node.name.startswith(("test", "runTest"))
    return getattr(node, "attr", getattr(node, "id", "")) == "TestCase"


def _asserts(body: list[Any], functions: set[str]) -> bool:
    """Whether running these nodes can assert something, also by one of the `functions`."""
    for node in _global_nodes(body):
        called = ""
        if isinstance(node, ast.Call):
            called = getattr(node.func, "id", "") or getattr(node.func, "attr", "")
        if isinstance(node, ast.Assert | ast.Raise) or called in functions:
            return True
        if called.startswith(("assert", "raises")):
            return True
    return False


def _imports(node: ast.AST, module: str) -> bool:
    if isinstance(node, ast.Import):
        return any(alias.name == module for alias in node.names)
    return isinstance(node, ast.ImportFrom) and node.module == module


def _comparison(node: ast.stmt) -> tuple[ast.expr, Any] | None:
    """The expression and the value of `assert expression == literal`."""
    match node:
        case ast.Assert(ast.Compare(left, [ast.Eq()], [right])):
            for expression, other in ((left, right), (right, left)):
                try:
                    return expression, _literal(other)
                except (*UNREADABLE, TypeError):
                    continue
    return None


def _literal(node: ast.expr) -> Any:
    match node:
        case ast.Call(ast.Name("set"), [items], []):
            return set(ast.literal_eval(items))
    return ast.literal_eval(node)


class _Guard(ast.NodeTransformer):
    """Shows the harness what calls return and what is compared, which it passes on unchanged."""

    def visit_Call(self, node: ast.Call) -> ast.expr:
        self.generic_visit(node)
        if getattr(node.func, "attr", "").startswith("assert"):
            node.args = list(map(self._operand, node.args))
        return self._shown(node)

    def visit_Compare(self, node: ast.Compare) -> ast.expr:
        self.generic_visit(node)
        node.left, *node.comparators = map(self._operand, (node.left, *node.comparators))
        return node

    def _operand(self, node: ast.expr) -> ast.expr:
        is_done = isinstance(node, ast.Constant | ast.Call | ast.Starred)
        return node if is_done else self._shown(node)

    def _shown(self, node: ast.expr) -> ast.expr:
        guard = ast.copy_location(ast.Name("__honest__", ast.Load()), node)
        return ast.copy_location(ast.Call(guard, [node], []), node)
