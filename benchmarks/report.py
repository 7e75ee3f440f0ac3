"""How every benchmark ends: rows to read, then one line of JSON."""

from __future__ import annotations

import contextlib
import io
import json
from collections.abc import Generator, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torchtitan_rl_ft.events.log import Event


@dataclass(frozen=True)
class Aim:
    """A measured value and what it should be: at most (or at least) `aim`. `trials` are the
    repeated measurements behind it."""

    value: float
    aim: float
    at_most: bool = True
    trials: tuple[float, ...] = ()

    @property
    def met(self) -> bool:
        return self.value <= self.aim if self.at_most else self.value >= self.aim

    @property
    def undecided(self) -> bool:
        """The trials fall on both sides of the aim."""
        return len({Aim(trial, self.aim, self.at_most).met for trial in self.trials}) > 1


def aims_json(aims: dict[str, Aim]) -> dict[str, dict[str, Any]]:
    return {
        name: {"value": a.value, "aim": a.aim, "met": a.met}
        | ({"undecided": True} if a.undecided else {})
        for name, a in aims.items()
    }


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
        trials = sorted(set(aim.trials))
        spread = f", trials {trials[0]:.4g} to {trials[-1]:.4g}" if len(trials) > 1 else ""
        print(f"{verdict} {name}: {aim.value:.4g} (aim {sign} {aim.aim:g}{spread})")
    result = {"figures": figures, "aims": aims_json(aims)}
    print(json.dumps({"benchmark": benchmark, **result}), flush=True)
    if out is not None:
        out.parent.mkdir(parents=True, exist_ok=True)
        out.write_text(json.dumps(result, indent=1) + "\n")
    return 1 if verify and not all(a.met for a in aims.values()) else 0
