"""The result of every start check, for `preview`, `check`, `doctor` and `run`."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from torchtitan_rl_ft.config.errors import ConfigError

Warn = Callable[[str], None]
"""Takes the warnings of code that returns something else than findings."""


class Severity(Enum):
    """What a finding means for the start of the job."""

    FACT = auto()
    """Nothing is wrong. The user may want to know it."""

    WARNING = auto()
    """The job starts, but probably not as the user wants."""

    MISTAKE = auto()
    """The job could run, but would not do what the user has asked for. A run must be able to
    resume, so `key_rules.py` turns this into a warning if the run already has the mistake, and into
    a refusal if not. No command sees this severity."""

    REFUSAL = auto()
    """The job does not start."""


FACT, WARNING, MISTAKE, REFUSAL = Severity


@dataclass(frozen=True)
class Finding:
    """One thing that a check has found."""

    name: str
    """What was checked. If it is empty, the runner fills in the name of the check."""

    severity: Severity
    text: str
    """A refusal whose text is `Transient` may pass at a later start."""

    mend: str = ""
    """The remedy, unless `text` includes it."""

    keys: tuple[str, ...] = ()
    """For a mistake: a run already has it if the run has the job's values for these keys."""

    @property
    def refuses(self) -> bool:
        return self.severity is REFUSAL

    @property
    def ok(self) -> bool | None:
        """The severity in `doctor --json`: True for a fact, None for a warning, else False."""
        return None if self.severity is WARNING else self.severity is FACT

    def to_json(self) -> dict[str, Any]:
        """Return the object that `torchtitan doctor --json` prints."""
        return {"name": self.name, "ok": self.ok, "text": self.text, "mend": self.mend}

    def line(self) -> str:
        """Return the line that `torchtitan doctor` prints."""
        mark = {FACT: "ok", WARNING: "note", REFUSAL: "FAULT"}[self.severity]
        line = f"{mark:<7}{self.name:<11} {self.text}"
        return f"{line}: {self.mend}" if self.mend else line


def refusal(text: str) -> Finding:
    return Finding("", REFUSAL, text)


def mistake(text: str, keys: Iterable[str]) -> Finding:
    return Finding("", MISTAKE, text, keys=tuple(keys))


def warning(text: str) -> Finding:
    return Finding("", WARNING, text)


def fact(text: str) -> Finding:
    return Finding("", FACT, text)


def texts(findings: Iterable[Finding], severity: Severity) -> list[str]:
    """Return the messages of the findings that have this severity."""
    return [finding.text for finding in findings if finding.severity is severity]


def warnings_of[T](work: Callable[[Warn], T]) -> Generator[Finding, None, T]:
    """Call `work(warn)`, yield its warnings, and then return its result or raise its error."""
    said: list[str] = []
    try:
        result = work(said.append)
    except ConfigError:
        yield from map(warning, said)
        raise
    yield from map(warning, said)
    return result
