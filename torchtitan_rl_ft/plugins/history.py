"""What a run has learned about its rewards and filter, kept across restarts of the rollout role.

A crash makes the calls in progress suspects. A suspect is repeated with no other call beside it,
and is quarantined only if the process dies again. A death without a stack is weak evidence, since
it may be a SIGKILL from outside.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path

from torchtitan_rl_ft.files import read_if_exists, write_atomic
from torchtitan_rl_ft.plugins.call_log import Crash
from torchtitan_rl_ft.plugins.stacks import summarize

logger = logging.getLogger(__name__)

SILENT_DEATHS_TO_ISOLATE = 2
SILENT_DEATHS_TO_QUARANTINE = 5


@dataclass
class Suspect:
    """One function on one prompt."""

    deaths: int = 0
    isolated: bool = False
    function: str = ""
    prompt: str = ""
    """Both names are set when the call starts alone."""

    error: str = ""
    """Set once it is quarantined."""

    dump: str = ""

    @property
    def message(self) -> str:
        return f"{self.function} on {self.prompt} {self.error}"

    def add_death(self, dump: str) -> None:
        self.deaths += 1
        if not self.isolated:
            self.isolated = bool(dump) or self.deaths >= SILENT_DEATHS_TO_ISOLATE
        elif dump or self.deaths >= SILENT_DEATHS_TO_QUARANTINE:
            cause = summarize(dump) or "no stack (out of memory, or an exit in compiled code)"
            self.error, self.dump = f"ended the rollout process {self.deaths} times: {cause}", dump


class PluginHistory:
    def __init__(self, path: Path, fingerprint: str) -> None:
        """A file with another `fingerprint` describes other plug-in code, and is ignored."""
        self._path, self._fingerprint = path, fingerprint
        self.suspects: dict[str, Suspect] = {}
        self.proven: set[str] = set()
        """Functions that have succeeded at least once."""
        self.crash_streaks: Counter[str] = Counter()
        """By function: the prompts quarantined since its last success."""
        self.unjudged_batches = 0
        """For how long failures have left many samples unscored."""
        try:
            if (content := read_if_exists(path)) is not None:
                self._load(content)
        except (ValueError, KeyError, TypeError, AttributeError) as e:
            logger.warning("ignoring the damaged file %s: %s", path, e)

    def add_crash(self, crash: Crash) -> list[Suspect]:
        """Returns the suspects that this crash puts in quarantine."""
        suspects = [self.suspects.setdefault(key, Suspect()) for key in crash.calls]
        for suspect in suspects:
            suspect.add_death(crash.dump)
        quarantined = [suspect for suspect in suspects if suspect.error]
        self.crash_streaks.update(suspect.function for suspect in quarantined)
        self.save()
        return quarantined

    def acquit(self, key: str) -> None:
        if self.suspects.pop(key, None) is not None:
            self.save()

    def add_success(self, function: str) -> None:
        if self.crash_streaks.pop(function, 0) or function not in self.proven:
            self.proven.add(function)
            self.save()

    def forget(self) -> None:
        self.suspects, self.proven, self.crash_streaks = {}, set(), Counter()
        self.unjudged_batches = 0
        self._path.unlink(missing_ok=True)

    def save(self) -> None:
        """Raises OSError."""
        stored = {
            "fingerprint": self._fingerprint,
            "proven": sorted(self.proven),
            "crash_streaks": self.crash_streaks,
            "unjudged_batches": self.unjudged_batches,
            "suspects": {key: asdict(suspect) for key, suspect in self.suspects.items()},
        }
        write_atomic(self._path, json.dumps(stored, indent=1).encode())

    def _load(self, content: bytes) -> None:
        stored = json.loads(content)
        if stored["fingerprint"] == self._fingerprint:
            self.suspects = {key: Suspect(**each) for key, each in stored["suspects"].items()}
            self.proven = set(stored["proven"])
            self.crash_streaks = Counter(stored["crash_streaks"])
            self.unjudged_batches = int(stored.get("unjudged_batches", 0))
