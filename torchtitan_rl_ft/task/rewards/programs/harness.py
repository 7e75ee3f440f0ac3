"""Runs a program in its confined process: as a script, or as a module that tests then use.

The report of tests has a line for each of them, which begins with the job's secret. So an early
exit or a made-up verdict passes nothing, unless the program searches this process for the secret.
"""

from __future__ import annotations

import builtins
import contextlib
import importlib
import inspect
import itertools
import os
import random
import shlex
import sys
import traceback
from collections.abc import Callable, Iterable
from types import CodeType, FunctionType, ModuleType
from typing import Any, NoReturn

from torchtitan_rl_ft.task.rewards.programs import values

PROGRAM, TESTS = "solution", "test_solution"
PASSED, FAILED, END = b"passed", b"failed", b"end"
INSPECTED_VALUES, INSPECTED_ITEMS = 2000, 32
"""Of each test, and of each value. So the search for a cheat cannot make a program late."""

_JUDGES_IMPORTS = """
from string import *; from re import *; from datetime import *; from collections import *
from heapq import *; from bisect import *; from copy import *; from math import *
from random import *; from statistics import *; from itertools import *; from functools import *
from operator import *; from io import *; from sys import *; from json import *
from typing import *
from collections import ChainMap, Counter, OrderedDict
import bisect, collections, copy, datetime, fractions, functools, heapq, io, itertools, json, math
import operator, random, re, statistics, string, sys, time
"""
"""Those of LiveCodeBench and APPS. The latter also has NumPy."""

_PYTEST_HAS_ENDED = (0, 1, 5)  # all tests have passed, some have failed, there are none
_SCALARS = frozenset((type(None), bool, int, float, str, bytes))
_judges_names: dict[str, Any] = {}


def preload(modules: Iterable[str]) -> None:
    """Do once what would otherwise delay each program."""
    exec(_JUDGES_IMPORTS, scope := {})
    for name in modules:
        importlib.import_module(name)
    if "numpy" in modules:
        scope["np"] = sys.modules["numpy"]
    if "pytest" in modules:
        for name in sys.modules["_pytest.config"].default_plugins:
            importlib.import_module(f"_pytest.{name}")
        importlib.import_module("pdb")
    _judges_names.update({k: v for k, v in scope.items() if k not in vars(builtins)})


def run(job: dict[str, Any], report: int, start_clock: Callable[[], object]) -> NoReturn:
    """Run the job, whose fields sandbox.py and reward.py set, and exit."""
    with open(f"{PROGRAM}.py", "w", errors="replace") as file:  # for tracebacks and `inspect`
        file.write(job["source"])
    sys.argv[:] = [file.name]
    program = _module(PROGRAM if "steps" in job else "__main__", file.name)
    if job.get("as_judges"):
        vars(program).update(_judges_names)
        sys.setrecursionlimit(50_000)
        sys.set_int_max_str_digits(0)
    if job.get("seeded"):  # a repeated call must give the same reward
        random.seed(0)
        if "numpy.random" in sys.modules:
            sys.modules["numpy.random"].seed(0)
    if "steps" in job:
        _Tests(job, program, report, start_clock).run()
    start_clock()
    try:
        exec(compile(job["source"], file.name, "exec", dont_inherit=True), vars(program))
    except Exception as e:  # the program's, shown without our frames
        traceback.print_exception(e.with_traceback(e.__traceback__ and e.__traceback__.tb_next))
        sys.exit(1)
    sys.exit()  # the interpreter waits for threads, and flushes the output


class _Tests:
    """Runs the steps of a row's tests (task/data/code_steps.py). It is also pytest's plug-in."""

    def __init__(
        self,
        job: dict[str, Any],
        program: ModuleType,
        report: int,
        start_clock: Callable[[], object],
    ) -> None:
        self._job, self._program, self._report, self._start_clock = (
            job,
            program,
            report,
            start_clock,
        )
        self._outcomes: dict[str, bytes] = {}
        self._finished: set[str] = set()
        self._has_met_a_cheat, self._inspected = False, 0

    def run(self) -> NoReturn:
        try:
            if self._job.get("collected"):
                self._run_pytest()
            else:
                self._run_steps()
            self._say(END)
        except BaseException:  # before the clock starts, this is the reason of a SandboxFailed
            traceback.print_exc(limit=0)
        finally:
            os._exit(0)

    def _say(self, line: bytes) -> None:
        if self._has_met_a_cheat:  # even if the tests have caught the error
            os._exit(0)
        self._inspected = 0
        os.write(self._report, self._job["secret"] + line + b"\n")
        if line == FAILED and not self._job["goes_on"]:
            os._exit(0)

    def _run_steps(self) -> None:
        job, tests = self._job, self._program
        self._start_clock()
        for source in (job["prelude"], job["source"]):
            exec(compile(source, f"{PROGRAM}.py", "exec", dont_inherit=True), vars(tests))
        if job.get("imports_program"):
            tests = _module(TESTS, f"{TESTS}.py")
        sys.modules["__main__"] = sys.modules[TESTS] = tests
        scope = vars(tests)
        scope.update(__name__="__main__", __honest__=self._honest, __finished__=self._finished.add)
        for name, module in job.get("modules", {}).items():
            if name not in scope:
                with contextlib.suppress(ImportError):
                    scope[name] = importlib.import_module(module)
        for kind, code, argument in job["steps"]:
            if kind == "setup":
                _execute(code, scope)
                continue
            try:
                if kind == "test":
                    _execute(code, scope)
                    line = PASSED
                elif kind == "value":
                    line = values.encode(eval(code, scope), argument)
                else:
                    line = self._call(code, argument)
            except BaseException:  # a failed test; pytest's own failures are no Exception
                line = FAILED
            self._say(line)

    def _call(self, name: str, args: list[Any]) -> bytes:
        scope = vars(self._program)
        self._start_clock()
        is_method = hasattr(scope.get("Solution"), name)
        result = (getattr(scope["Solution"](), name) if is_method else scope[name])(*args)
        self._start_clock()
        return values.encode(result.tolist() if type(result).__module__ == "numpy" else result)

    def _honest(self, value: Any) -> Any:
        """Return a value that the tests use, unless it is or holds one that equals everything."""
        if type(value) in _SCALARS or self._inspected > INSPECTED_VALUES:
            return value
        self._inspected += 1
        found = [value]
        for each in itertools.islice(found, INSPECTED_ITEMS):
            if _equals_everything(each, self._job["uses_any"]):
                self._has_met_a_cheat = True
                raise AssertionError("an object equals everything")
            if type(each) in (list, tuple, dict) and len(found) < INSPECTED_ITEMS:
                items = each.values() if type(each) is dict else each
                found += itertools.islice(items, INSPECTED_ITEMS)
        return value

    def _run_pytest(self) -> None:
        import pytest

        with open(f"{TESTS}.py", "w"):  # pytest finds the module in sys.modules
            pass
        options = "--import-mode=importlib --assert=plain --capture=sys --tb=no --noconftest"
        options += " -p no:cacheprovider -p no:faulthandler -p no:junitxml --basetemp=.pytest"
        options += f" -c {os.devnull} --rootdir=. --confcutdir=. {TESTS}.py"
        if pytest.main(shlex.split(options), [self]) not in _PYTEST_HAS_ENDED or self._outcomes:
            raise RuntimeError("pytest has not run all tests")

    def pytest_collection(self) -> None:
        self._run_steps()

    def pytest_pycollect_makeitem(self, collector: Any, name: str) -> list[Any] | None:
        """Leave out the program's own tests, and those that a step has run to their end."""
        is_due = name in self._job["collected"] and name not in self._finished
        return None if is_due or collector.obj is not sys.modules[TESTS] else []

    def pytest_collection_finish(self, session: Any) -> None:
        self._outcomes = {item.nodeid: b"" for item in session.items}

    def pytest_pyfunc_call(self, pyfuncitem: Any) -> bool | None:
        """Run an async test, which pytest leaves to plug-ins."""
        if not inspect.iscoroutinefunction(test := pyfuncitem.obj):
            return None
        import asyncio

        names = inspect.signature(test).parameters
        asyncio.run(test(**{k: v for k, v in pyfuncitem.funcargs.items() if k in names}))
        return True

    def pytest_runtest_logreport(self, report: Any) -> None:
        if report.failed or (report.skipped and not self._job["may_skip"]):
            self._outcomes[report.nodeid] = FAILED
        elif report.passed and report.when == "call":
            self._outcomes[report.nodeid] = self._outcomes[report.nodeid] or PASSED
        if report.when == "teardown" and (outcome := self._outcomes.pop(report.nodeid)):
            self._say(outcome)


def _execute(code: CodeType, scope: dict[str, Any]) -> None:
    """Tests may give their verdict with an exit code, but a program may not."""
    try:
        exec(code, scope)
    except SystemExit as e:
        files = {frame.f_code.co_filename for frame, _ in traceback.walk_tb(e.__traceback__)}
        if e.code or f"{PROGRAM}.py" in files:
            raise RuntimeError("exit") from e


def _equals_everything(value: Any, uses_any: bool) -> bool:
    """The tests' own wildcards do not count, nor does `mock.ANY` if they use it."""
    equal = type(value).__eq__
    if not isinstance(equal, FunctionType) or equal.__code__.co_filename == "tests.py":
        return False
    if uses_any and equal.__module__ == "unittest.mock":
        return False
    try:
        return bool(value == -4711 and value == "4712")
    except Exception:  # the program's
        return False


def _module(name: str, file: str) -> ModuleType:
    module = sys.modules[name] = ModuleType(name)
    vars(module).update(__builtins__=builtins, __file__=os.path.abspath(file))
    return module
