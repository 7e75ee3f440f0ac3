"""Exit codes of `torchtitan` and of every role. A scheduler's restart policy can rely on them."""

from __future__ import annotations

from enum import IntEnum


class ExitCode(IntEnum):
    DONE = 0
    """The run, or this role's part of it, is complete."""

    FAILED = 1
    """A fault that a restart may fix."""

    CONFIG = 2
    """The input is wrong. A restart would hit the same error."""

    NUMERIC = 3
    """Stopped to keep bad numbers out of the model. A restart would hit them again."""

    WRONG_RESULT = 4
    """A group's results were repeatedly found wrong. Start it again on other hardware. The
    supervisor tries one replacement, in case the fault was in the process."""

    REQUEUE = 75
    """Saved at a signal or time limit with work left. Start it again (EX_TEMPFAIL in
    sysexits.h)."""

    INTERRUPTED = 130
    """Stopped by Ctrl-C or SIGTERM. Nothing is left running."""


class MemoryExit(IntEnum):
    """How a supervised trainer ends after a pass ran out of memory. No job exits with these."""

    ADAPTED = 5
    """Its successor will need less."""

    NO_REMEDY = 6


SECOND_OPINION = 7
"""A supervised trainer asks for a successor, to check an absurd gradient. No job exits with it."""
