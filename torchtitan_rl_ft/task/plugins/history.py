"""Counts the samples that a run has lost to failed calls, across restarts and resumes.

The counts describe one version of the user's code. They begin anew when that changes.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.config.derived.set_rewards import job_reward_specs
from torchtitan_rl_ft.config.derived.windows import groups_per_batch
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.task.plugins import loading

logger = logging.getLogger(__name__)

BATCH_SHARE = 1 / 8
"""A batch may lose this share of its samples, or one prompt group if that is more."""

RUN_SHARE = 0.01
"""A run may lose this share of its samples so far, plus one prompt group."""


def code_fingerprint(sections: Sections) -> str:
    """Return a digest of the job's rewards, filter and environment."""
    environment = [spec for _, spec in sections.environment_plugins]
    return loading.fingerprint([*job_reward_specs(sections), sections.rl.filter, *environment])


def forget(path: Path) -> None:
    """Mark the file at `path` as that of other code. Raises OSError."""
    if path.exists():
        write_atomic(path, json.dumps({"fingerprint": ""}).encode())


class Losses:
    """Decides how many more samples may be left unscored. Its methods raise OSError.

    Args:
        path: The file that keeps the counts.
        sections: The job's configuration.
        batches: The number of batches in the journal. They count as scored if there is no file, as
            in a run that was downloaded from its mirror.
    """

    def __init__(self, path: Path, sections: Sections, batches: int) -> None:
        self._path, self._fingerprint = path, code_fingerprint(sections)
        self._group = sections.rl.samples_per_prompt
        self._batch = self._group * groups_per_batch(sections.rl, sections.fault_tolerance)
        self.proven = False
        """Whether some batch has been scored to 99 %."""
        self._samples = self._lost = 0
        self._unsealed: dict[str, set[int]] = {}
        """The lost samples of each group that was in no batch when the last one was sealed."""
        self._unsealed_count = 0
        self.next_batch: Collection[str] = ()
        """The groups of the next batch. While it is empty, any group may be one of them."""
        try:
            self._load(read_if_exists(path), batches)
        except (ValueError, KeyError, TypeError, AttributeError) as e:
            logger.warning("ignoring the damaged file %s: %s", path, e)

    def is_next(self, group: str) -> bool:
        """Return whether the group counts as part of the next batch."""
        return not self.next_batch or group in self.next_batch

    def allows(self, samples: int, later: int = 0) -> bool:
        """Return whether the next batch and the run may lose this many more samples, of which
        `later` belong to later batches."""
        if self._lost + self._unsealed_count + samples > RUN_SHARE * self._samples + self._group:
            return False
        lost = sum(len(each) for group, each in self._unsealed.items() if self.is_next(group))
        return lost + samples - later <= max(BATCH_SHARE * self._batch, self._group)

    def add(self, group: str, samples: Iterable[int]) -> None:
        """Count the samples at these positions of a group as lost."""
        self._set(group, {*self._unsealed.get(group, ()), *samples})

    def scored(self, group: str, failed: Collection[int]) -> None:
        """Count a finished group. A sample that was given up may have been scored after a restart,
        so only those in `failed` stay lost."""
        self._samples += self._group
        if group in self._unsealed:
            self._set(group, self._unsealed[group].intersection(failed))

    def sealed(self, groups: Collection[str], later: Callable[[], Collection[str]]) -> None:
        """Count a batch of `groups`. `later` returns the groups that may still reach a batch."""
        lost = sum(len(self._unsealed.get(group, ())) for group in groups)
        self.proven |= lost <= RUN_SHARE * self._batch
        for group in self._unsealed.keys() - (later() if self._unsealed else ()):
            count = len(self._unsealed.pop(group))
            self._lost += count
            self._unsealed_count -= count
        self._save()

    def _set(self, group: str, samples: set[int]) -> None:
        self._unsealed_count += len(samples) - len(self._unsealed.get(group, ()))
        self._unsealed[group] = samples
        self._save()

    def _save(self) -> None:
        stored = {
            "fingerprint": self._fingerprint,
            "proven": self.proven,
            "samples": self._samples,
            "lost": self._lost,
            "unsealed": {group: sorted(samples) for group, samples in self._unsealed.items()},
        }
        self._path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(self._path, json.dumps(stored, indent=1).encode())

    def _load(self, content: bytes | None, batches: int) -> None:
        stored = json.loads(content) if content is not None else {}
        if stored.get("fingerprint", self._fingerprint) != self._fingerprint:
            return
        self.proven = bool(stored.get("proven", batches))
        self._samples = int(stored.get("samples", batches * self._batch))
        self._lost = int(stored.get("lost", 0))
        self._unsealed = {group: set(each) for group, each in stored.get("unsealed", {}).items()}
        self._unsealed_count = sum(map(len, self._unsealed.values()))
