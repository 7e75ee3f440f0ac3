"""Runs a row's tests on the program of a response, and compares the results."""

from __future__ import annotations

import functools
import marshal
import operator
import secrets
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torchtitan_rl_ft.task.data.code_steps import steps_of
from torchtitan_rl_ft.task.data.code_tests import Assertions, Calls, Scripts, Tests, cached_tests
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.rewards.answers import after_thinking
from torchtitan_rl_ft.task.rewards.programs.blocks import find_program
from torchtitan_rl_ft.task.rewards.programs.harness import END, FAILED, PASSED
from torchtitan_rl_ft.task.rewards.programs.outputs import same_output, same_value
from torchtitan_rl_ft.task.rewards.programs.sandbox import Limits, run
from torchtitan_rl_ft.task.rewards.programs.values import decode


def code(prompt: Prompt, response: Response, fraction: bool = False, **limits: Any) -> float | None:
    """1 if the response's program passes all tests of the row, otherwise 0.

    With `fraction`, the share of the tests that it passes. None if the row's tests accept a program
    that does nothing. `limits` has the fields of `Limits`. Raises BadRow and SandboxFailed.
    """
    tests, within = cached_tests(prompt.columns), Limits(**limits)
    if needs_no_program(tests, within):
        return None
    text = after_thinking(response.open_thought + response.text, prompt.text)
    ended = bool(text.strip()) and response.finish_reason == "stop"
    source = find_program(text, tests.names, tests.prelude, prompt.text, ended)
    if not source:
        return 0.0
    if not fraction:
        return float(passes(source, tests, within))
    verdicts = list(_verdicts(source, tests, within, goes_on=True))
    return sum(verdicts) / len(verdicts)


def passes(source: str, tests: Tests, limits: Limits) -> bool:
    """Raises SandboxFailed."""
    return all(_verdicts(source, tests, limits, goes_on=False))


@functools.lru_cache(maxsize=8)
def needs_no_program(tests: Tests, limits: Limits) -> bool:
    """Whether a program passes that is empty, or whose functions are. Raises SandboxFailed."""
    if isinstance(tests, Scripts):
        return not any(output.strip() for _, output in tests.cases)
    stubs = "".join(f"def {name}(*args, **keywords): pass\n" for name in tests.names)
    if "Solution" in tests.names:
        stubs += "class Solution:\n    __getattr__ = lambda *_: lambda *args, **keywords: None\n"
    return passes(stubs, tests, limits) or passes("", tests, limits)


def _verdicts(source: str, tests: Tests, limits: Limits, goes_on: bool) -> Iterator[bool]:
    """One for each test, and at least one. Unless it `goes_on`, a failure fails all later tests."""
    job = {"source": source, "prelude": tests.prelude, "seeded": True, "goes_on": goes_on}
    match tests:
        case Scripts(cases=cases):
            used_s = 0.0
            for given, expected in cases:
                if used_s > limits.total_s:
                    yield False
                    continue
                result, _, seconds = run(job | {"as_judges": True}, limits, given, used_s=used_s)
                used_s += seconds
                yield result.exit_code == 0 and same_output(result.stdout, expected)
        case Calls(name=name, cases=cases):
            job |= {"as_judges": True, "steps": [("call", name, args) for args, _ in cases]}
            lines = _report(job, limits, laps=1 + 2 * len(cases))
            yield from _compared(lines, [right for _, right in cases], _is_among)
        case Assertions():
            steps = steps_of(tests)
            lines = _report(job | steps.job | {"as_judges": tests.as_judges}, limits, laps=1)
            is_whole = len(lines) > 1 and lines[-1] == END
            if not steps.expected:
                yield from (line == PASSED for line in lines[:-1]) if is_whole else [False]
                return
            verdicts = list(_compared(lines, steps.expected, operator.eq))
            yield from verdicts if is_whole or not all(verdicts) else [False]


def _report(job: dict[str, Any], limits: Limits, laps: int) -> list[bytes]:
    """The lines that the harness has written. It is not at its END if a limit is exceeded."""
    secret = secrets.token_hex(8).encode()
    result, report, _ = run(job | {"secret": secret}, limits, laps=laps)
    lines = [part.partition(b"\n")[0] for part in report.split(secret)[1:]]
    return lines[:-2] if result.exceeded and lines[-1:] == [END] else lines


def _compared(
    lines: Sequence[bytes], expected: Sequence[Any], is_same: Callable[[Any, Any], bool]
) -> Iterator[bool]:
    for position, right in enumerate(expected):
        line = lines[position] if position < len(lines) else FAILED
        # Decoding a flood of values would take GBs.
        fits = len(line) < 1000 + 32 * len(marshal.dumps(right, 2))
        yield fits and is_same(decode(line), right)


def _is_among(value: Any, right: list[Any]) -> bool:
    return any(same_value(value, each) for each in right)
