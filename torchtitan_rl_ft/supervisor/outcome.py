"""How a run ended, and what of it may stay."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.supervisor.cleanup import Cleanup


@dataclass(frozen=True)
class Outcome:
    """How a run ended. `detail` are further lines for people (last lines of a log)."""

    exit_code: int
    cause: str
    detail: list[str] = field(default_factory=list)
    kept: bool = False
    """Its session stays for another job."""


def with_leftovers(outcome: Outcome, cleanup: Cleanup, left: Sequence[str], kept: bool) -> Outcome:
    """The run's own error comes first; what went wrong in the clean-up counts when there is
    none."""
    exit_code, cause, detail = outcome.exit_code, outcome.cause, list(outcome.detail)
    if cleanup.errors and exit_code == ExitCode.DONE:
        exit_code, cause = ExitCode.FAILED, str(cleanup.errors[0])
    if left:
        exit_code = exit_code or ExitCode.FAILED
        detail += ["left behind:", *(f"  {line}" for line in left)]
    return Outcome(exit_code, cause, detail, kept)
