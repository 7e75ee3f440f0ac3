"""The warnings that `torchtitan run` finds before its event log is open."""

from __future__ import annotations

from torchtitan_rl_ft.base.events.log import EventSink, warn
from torchtitan_rl_ft.base.host.stderr import say


class StartWarnings:
    """Prints each fact and warning of a start once, and keeps the warnings for the event log.

    The checks run again after a download or a failure of the storage, and must not repeat
    themselves then.
    """

    def __init__(self) -> None:
        self._shown: list[str] = []
        self.facts: set[str] = set()

    def tell(self, fact: str) -> None:
        """Print a fact once, even if the checks are repeated."""
        if fact not in self.facts:
            self.facts.add(fact)
            say(fact)

    def add(self, *causes: str) -> None:
        """Print each warning at once, unless it has been printed."""
        for cause in causes:
            if cause not in self._shown:
                self._shown.append(cause)
                say(f"warning: {cause}")

    def record(self, events: EventSink) -> None:
        """Write the warnings to the event log. Call this before the console starts to follow the
        log, or it prints them again."""
        for cause in self._shown:
            warn(events, cause)
