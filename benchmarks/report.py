"""How every benchmark ends: rows to read, then one line of JSON."""

from __future__ import annotations

import argparse
import contextlib
import importlib
import io
import json
import math
import signal
import sys
from collections.abc import Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any

from benchmarks.common import provenance

if TYPE_CHECKING:
    from torchtitan_rl_ft.base.events.log import Event


T_975 = {1: 12.71, 2: 4.3, 3: 3.18, 4: 2.78, 5: 2.57, 6: 2.45, 7: 2.36, 9: 2.26, 14: 2.14, 30: 2.04}
"""Quantiles of Student's t distribution, by degrees of freedom."""


def student_t(trials: int) -> float:
    return T_975[max(degrees for degrees in T_975 if degrees < trials)]


def margin(trials: Sequence[float]) -> float:
    """Half the width of the 95 % confidence interval of their mean."""
    if len(trials) < 2:
        return math.inf
    return student_t(len(trials)) * stdev(trials) / math.sqrt(len(trials))


@dataclass(frozen=True)
class Aim:
    """A measured value and what it should be: at most (or at least) `aim`. `error` is half the
    width of its 95 % confidence interval: 0 for a count, and infinite after a single trial."""

    value: float
    aim: float
    at_most: bool = True
    error: float = 0.0

    @classmethod
    def mean(cls, trials: Sequence[float], aim: float, *, at_most: bool = True) -> Aim:
        return cls(fmean(trials), aim, at_most, margin(trials))

    @classmethod
    def ratio(
        cls, top: Sequence[float], bottom: Sequence[float], aim: float, *, at_most: bool = True
    ) -> Aim:
        """Of the means of two independent series. The error is propagated to first order."""
        value = fmean(top) / fmean(bottom)
        error = math.hypot(margin(top), value * margin(bottom)) / fmean(bottom)
        return cls(value, aim, at_most, error)

    @property
    def met(self) -> bool:
        """By the value alone."""
        return self.value <= self.aim if self.at_most else self.value >= self.aim

    @property
    def undecided(self) -> bool:
        return abs(self.value - self.aim) < self.error

    @property
    def interval(self) -> list[float] | None:
        known = 0 < self.error < math.inf
        return [self.value - self.error, self.value + self.error] if known else None


def aims_json(aims: dict[str, Aim]) -> dict[str, dict[str, Any]]:
    return {
        name: {"value": a.value, "aim": a.aim, "met": a.met}
        | ({"interval": a.interval} if a.interval else {})
        | ({"undecided": True} if a.undecided else {})
        for name, a in aims.items()
    }


def pass_on_interrupts() -> None:
    """Let child processes receive SIGINT, which a script's background job ignores.

    A child inherits "ignored", whereas a handler is reset to the default.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, lambda *_: None)


def options(description: str | None, quick: str = "a short run") -> argparse.ArgumentParser:
    """A parser with the options that every benchmark has."""
    provenance.of_this_run()
    pass_on_interrupts()  # benchmarks stop their jobs with SIGINT
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help=quick)
    parser.add_argument("--verify", action="store_true", help="exit with 1 if an aim is missed")
    parser.add_argument("--out", type=Path, help="the result file")
    return parser


def run_part(parser: argparse.ArgumentParser, parts: Mapping[str, str]) -> None:
    """Add --part. If it is given, run that part's module with the other arguments, and exit."""
    selector = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for each in (parser, selector):
        each.add_argument("--part", choices=parts, help="run this instead; it has its own --help")
    args, rest = selector.parse_known_args()
    if args.part:
        sys.argv[1:] = rest
        sys.exit(importlib.import_module(f"benchmarks.{parts[args.part]}").main())


def transport_of(events: Iterable[Event]) -> str:
    """By which the policies of a job have reached its engines; empty when it published none."""
    used = [e.data.get("transport", "") for e in events if e.kind == "publish"]
    return next((t for t in reversed(used) if t), "")


@contextlib.contextmanager
def also_written_to(path: Path | None) -> Generator[None]:
    """When the block ends, print what it printed and write that to `path`."""
    with contextlib.redirect_stdout(io.StringIO()) as text:
        yield
    print(text.getvalue(), end="")
    if path is not None:
        path.write_text(text.getvalue())


def store(path: Path, result: dict[str, Any]) -> None:
    """Write a result file, with the provenance of this run."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(result | {"provenance": provenance.of_this_run()}, indent=1) + "\n")


def stored_parts(out: Path | None) -> dict[str, Any]:
    """The parts that earlier runs have added to a result file. Raises ValueError."""
    if out is None or not out.exists():
        return {}
    try:
        return json.loads(out.read_bytes())["figures"]["parts"]
    except (ValueError, KeyError, TypeError):
        raise ValueError(f"--out {out} holds no result of this benchmark: name another") from None


def finish(
    benchmark: str,
    figures: dict[str, Any],
    aims: dict[str, Aim],
    *,
    verify: bool = False,
    out: Path | None = None,
) -> int:
    """Print the aims and the JSON line, and store the result in `out`. Returns the exit code, which
    is non-zero only with `verify` and a value that misses its aim, even an undecided one."""
    for name, aim in aims.items():
        sign = "<=" if aim.at_most else ">="
        verdict = "undecided" if aim.undecided else "met   " if aim.met else "MISSED"
        spread = ", 95 % interval {:.4g} to {:.4g}".format(*aim.interval) if aim.interval else ""
        print(f"{verdict} {name}: {aim.value:.4g} (aim {sign} {aim.aim:g}{spread})")
    result = {"figures": figures, "aims": aims_json(aims)}
    line = {"benchmark": benchmark, **result, "provenance": provenance.of_this_run()}
    print(json.dumps(line), flush=True)
    if out is not None:
        store(out, result)
    return 1 if verify and not all(a.met for a in aims.values()) else 0
