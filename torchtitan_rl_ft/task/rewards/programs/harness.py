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
import mmap
import os
import random
import shlex
import sys
import traceback
from collections.abc import Callable, Generator, Iterable
from types import CodeType, ModuleType, WrapperDescriptorType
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


class _Mapping(mmap.mmap):
    """Maps the program's input privately, since the seccomp filter refuses shared pages."""

    def __new__(cls, fileno: int, length: int, *args: Any, **keywords: Any) -> Any:
        if fileno >= 0 and os.path.sameopenfile(fileno, 0):
            offset = args[3] if args[3:] else keywords.get("offset", 0)
            args, keywords = (), {"access": mmap.ACCESS_COPY, "offset": offset}
        return super().__new__(cls, fileno, length, *args, **keywords)


def preload(modules: Iterable[str]) -> None:
    """Do once what would otherwise delay each program."""
    vars(mmap)["mmap"] = _Mapping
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
        self._has_met_a_cheat, self._has_exited, self._inspected = False, False, 0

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
                self._execute(code, scope, argument)
                continue
            try:
                if kind == "test":
                    self._execute(code, scope, argument)
                    line = PASSED
                elif kind == "value":
                    line = values.encode(eval(code, scope), argument)
                else:
                    line = self._call(code, argument)
            except BaseException:  # a failed test; pytest's own failures are no Exception
                line = FAILED
            self._say(line)

    def _execute(self, code: CodeType, scope: dict[str, Any], is_of_script: bool) -> None:
        """Tests may give their verdict with an exit code, but a program may not."""
        if self._has_exited and is_of_script:
            return
        try:
            exec(code, scope)
        except SystemExit as e:
            if e.code or self._is_the_programs(e):
                raise RuntimeError("exit") from e
            self._has_exited |= is_of_script

    def _is_the_programs(self, ending: BaseException) -> bool:
        """Whether the program has raised an exit or a skip, if only by `f = sys.exit`."""
        frames = traceback.extract_tb(ending.__traceback__)
        places = [(f.end_lineno, f.end_colno) for f in frames if f.filename == "tests.py"]
        is_unasked = bool(places) and places[-1] not in self._job["endings"]
        return is_unasked or any(f.filename == f"{PROGRAM}.py" for f in frames)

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
            if _equals_everything(each, self._job):
                self._has_met_a_cheat = True
                raise AssertionError("an object equals everything")
            if type(each) in (list, tuple, dict) and len(found) < INSPECTED_ITEMS:
                items = each.values() if type(each) is dict else each
                found += itertools.islice(items, INSPECTED_ITEMS)
        return value

    def _run_pytest(self) -> None:
        import pytest

        pytest.hookimpl(wrapper=True)(_Tests.pytest_runtest_makereport)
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

    def pytest_runtest_makereport(self, item: Any, call: Any) -> Generator[None, Any, Any]:
        """Fail a test that the program has skipped."""
        import unittest

        import pytest

        skips = unittest.SkipTest, pytest.skip.Exception, pytest.xfail.Exception
        before = call.excinfo
        report = yield  # pytest replaces unittest's exception, here or while it is handled
        raised = [info.value for info in (before, call.excinfo) if info]
        for each in (*raised, *(e.__context__ for e in raised)):
            if isinstance(each, skips) and self._is_the_programs(each):
                self._outcomes[item.nodeid] = FAILED
        return report

    def pytest_runtest_logreport(self, report: Any) -> None:
        if report.failed or (report.skipped and not self._job["may_skip"]):
            self._outcomes[report.nodeid] = FAILED
        elif report.passed and report.when == "call":
            self._outcomes[report.nodeid] = self._outcomes[report.nodeid] or PASSED
        if report.when == "teardown" and (outcome := self._outcomes.pop(report.nodeid)):
            self._say(outcome)


def _equals_everything(value: Any, job: dict[str, Any]) -> bool:
    """The tests' own wildcards do not count, nor do those of `mock` if they use such."""
    equal, mock = type(value).__eq__, sys.modules.get("unittest.mock")
    if isinstance(equal, WrapperDescriptorType) or (job["uses_any"] and mock and value is mock.ANY):
        return False
    if mock and isinstance(equal, mock.Mock):  # a comparison would show in its `mock_calls`
        effect = equal.side_effect
        answers = map(effect, values.UNLIKE) if callable(effect) else [equal.return_value]
        with contextlib.suppress(Exception):  # the program's
            return not job["mocks_equality"] and all(a is not NotImplemented and a for a in answers)
        return False
    file = getattr(getattr(equal, "__code__", None), "co_filename", "")
    return file != "tests.py" and values.equals_everything(value)


def _module(name: str, file: str) -> ModuleType:
    module = sys.modules[name] = ModuleType(name)
    vars(module).update(__builtins__=builtins, __file__=os.path.abspath(file))
    return module
