"""Finds the rows that cannot teach: any program passes their tests, or their own solution fails."""

from __future__ import annotations

import contextlib
import itertools
import os
import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.data.code_tests import Tests, read_solutions, read_tests
from torchtitan_rl_ft.task.data.columns import Row
from torchtitan_rl_ft.task.data.records import BadRow
from torchtitan_rl_ft.task.plugins.protocols import Prompt, describe_prompt
from torchtitan_rl_ft.task.rewards.programs.blocks import defined_names, find_program, whole_program
from torchtitan_rl_ft.task.rewards.programs.reward import needs_no_program, passes
from torchtitan_rl_ft.task.rewards.programs.sandbox import Limits, SandboxFailed, close_idle
from torchtitan_rl_ft.task.rewards.programs.trial import require_sandbox

TRIED_SOLUTIONS = 5
"""One that passes is enough, since lists such as those of APPS also have wrong ones."""


class Sample(NamedTuple):
    tried: int
    problems: list[str]

    @property
    def is_hopeless(self) -> bool:
        return 0 < self.tried == len(self.problems)

    def describe(self) -> str:
        return (
            f"{len(self.problems)} of {self.tried} sampled rows cannot teach, such as "
            f"{self.problems[0]}. `torchtitan preview --good-rows DIR` tries all rows, and writes "
            "the others"
        )


def try_sample(prompts: Sequence[Prompt], limits: Limits, within_s: float) -> Sample:
    """Try the rows that fit in `within_s`. Raises ConfigError."""
    require_sandbox(limits)
    tried, problems, end_s = 0, [], time.monotonic() + within_s
    with contextlib.closing(row_problems((p.columns for p in prompts), limits)) as found:
        for prompt, problem in zip(prompts, found, strict=True):
            tried += 1
            problems += (
                [f"{prompt.origin or describe_prompt(prompt)}: {problem}"] if problem else []
            )
            if time.monotonic() > end_s:
                break
    return Sample(tried, problems)


def row_problems(rows: Iterable[Row], limits: Limits) -> Generator[str]:
    """Yield the `row_problem` of each row, in their order, using all cores. Raises ConfigError."""
    cores = len(os.sched_getaffinity(0))
    with contextlib.ExitStack() as stack:
        stack.callback(close_idle)
        pool = ThreadPoolExecutor(cores)
        stack.callback(pool.shutdown, cancel_futures=True)
        remaining = iter(rows)
        while batch := list(itertools.islice(remaining, 16 * cores)):
            try:
                yield from pool.map(row_problem, batch, itertools.repeat(limits))
            except (BadRow, SandboxFailed) as e:
                raise ConfigError(f"the reward code cannot try a row: {e}") from e


def row_problem(row: Row, limits: Limits) -> str:
    """Say why the row cannot teach, or return an empty string. Raises BadRow and SandboxFailed."""
    tests = read_tests(row)
    if needs_no_program(tests, limits):
        return "a program that does nothing passes the tests"
    column, texts = read_solutions(row)
    programs = list(itertools.islice(_programs(texts, tests), TRIED_SOLUTIONS))
    if programs and not any(passes(source, tests, limits) for source in programs):
        return f"the row's own '{column}' fails the tests"
    return ""


def _programs(texts: Iterable[str], tests: Tests) -> Iterator[str]:
    """Such a column may also hold prose, a label or another language."""
    for text in texts:
        source = whole_program(text, tests.prelude) or find_program(
            text, tests.names, tests.prelude
        )
        if defined_names(source).intersection(tests.names) if tests.names else "(" in source:
            yield source
