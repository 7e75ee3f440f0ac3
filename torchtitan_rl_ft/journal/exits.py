"""Decides when a job stops early, so that it can be started again.

The ledger decides once for all ranks. A rank that gets a signal only asks the ledger. A planned
exit lets the current step finish. After a signal, the trainers give it up.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.config.sections.recovery import RecoverySection

REQUEUE: Final = "requeue"  # the outcome of a job that stops in order to be started again
LEFT: Final = "left"  # the outcome of one replica group that leaves a running job

AUTORESUME_FILE = "autoresume.request"


@dataclass(frozen=True)
class ExitRules:
    """None turns a rule off."""

    duration_s: float | None = None
    interval: int | None = None
    autoresume_interval: int | None = None
    min_replica_size: int = 1
    """A group may leave only if this many stay. Otherwise the whole job stops."""

    @classmethod
    def of(cls, recovery: RecoverySection, min_replica_size: int) -> ExitRules:
        minutes = recovery.exit_duration_in_mins
        return cls(
            duration_s=None if minutes is None else 60.0 * minutes,
            interval=recovery.exit_interval,
            autoresume_interval=(
                recovery.adlr_autoresume_interval if recovery.adlr_autoresume else None
            ),
            min_replica_size=min_replica_size,
        )


def decide_exit(
    rules: ExitRules,
    *,
    step: int,
    last_step: int | None,
    elapsed_s: float,
    asked: str | None,
    requested: Callable[[], bool],
) -> str | None:
    """The reason to stop the job after the commit of `step`, or None to continue.

    `elapsed_s` is the job's age on the ledger's host. `asked` is the reason of an explicit request.
    `requested` looks for the autoresume file and is called only at its interval. After the last
    step nothing is left to resume, so only `asked` counts.
    """
    if asked is not None:
        return asked
    if last_step is not None and step >= last_step:
        return None
    if rules.duration_s is not None and elapsed_s >= rules.duration_s:
        return f"{elapsed_s / 60:.2f} of {rules.duration_s / 60:g} minutes are over"
    if rules.interval is not None and step % rules.interval == 0:
        return f"step {step}: every {rules.interval} steps"
    interval = rules.autoresume_interval
    if interval is not None and step % interval == 0 and requested():
        return f"a request to stop was found at step {step}"
    return None


class RequestFile:
    """A file with which a scheduler asks the job to stop. It counts once."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def exists(self) -> bool:
        return self._path.exists()

    def take(self) -> None:
        """Rename the file, so that the resumed job does not stop again."""
        if self.exists():
            os.replace(self._path, self._path.with_name(self._path.name + ".taken"))


@dataclass(frozen=True)
class ExitNote:
    """The decision to stop, on disk for the supervisor and for a restarted ledger of this job."""

    path: Path
    job_id: str

    def write(self, step: int, reason: str) -> None:
        data = {"attempt": self.job_id, "step": step, "reason": reason}
        write_atomic(self.path, json.dumps(data).encode() + b"\n")

    def read(self) -> tuple[int, str] | None:
        """The step and reason of the exit; None if there is no note from this job."""
        content = read_if_exists(self.path)
        if content is None:
            return None
        data = json.loads(content)
        if data["attempt"] != self.job_id:
            return None
        return int(data["step"]), str(data["reason"])


class Exits:
    """Tracks requests to stop, groups that leave, and members that are in a step."""

    def __init__(
        self,
        rules: ExitRules | None = None,
        *,
        elapsed_s: Callable[[], float] = lambda: 0.0,
        request: RequestFile | None = None,
        note: ExitNote | None = None,
    ) -> None:
        self.rules = rules or ExitRules()
        self.asked: str | None = None
        self.elapsed_s, self._request, self._note = elapsed_s, request, note
        self._leaving: dict[str, str] = {}  # uuid -> reason
        self._in_step: set[str] = set()  # uuids that got a batch and have not returned
        self._has_trained = False

    def settled(self) -> str | None:
        """The reason, if this job decided to stop before the ledger restarted."""
        found = self._note.read() if self._note is not None else None
        return found[1] if found is not None else None

    def due(self, step: int, last_step: int | None) -> str | None:
        """`decide_exit` after the commit of `step`."""
        self._has_trained = True
        return decide_exit(
            self.rules,
            step=step,
            last_step=last_step,
            elapsed_s=self.elapsed_s(),
            asked=self.asked,
            requested=lambda: self._request is not None and self._request.exists(),
        )

    def due_between_steps(self, step: int, last_step: int | None) -> str | None:
        """The reason to stop between steps: a request, or the time limit. The limit applies only
        after a first commit, so that a job that is requeued repeatedly still makes progress."""
        duration_s = self.rules.duration_s if self._has_trained else None
        return decide_exit(
            ExitRules(duration_s=duration_s),
            step=step,
            last_step=last_step,
            elapsed_s=self.elapsed_s(),
            asked=self.asked,
            requested=lambda: False,
        )

    def settle(self, step: int, reason: str) -> None:
        """Make the decision durable. Raises OSError."""
        if self._note is not None:
            self._note.write(step, reason)
        if self._request is not None:
            self._request.take()

    def ask(self, reason: str) -> None:
        """Request a stop. The first reason wins."""
        self.asked = self.asked or reason

    def ask_leave(
        self, uuids: Collection[str], stay: Mapping[int, Collection[str]], reason: str
    ) -> bool:
        """Let the members `uuids` of one group leave. False if too few groups would remain.

        `stay` has the members of the other groups that hold the weights, by replica id.
        """
        left = [g for g, others in stay.items() if not set(others) <= self._leaving.keys()]
        if len(left) < max(1, self.rules.min_replica_size):
            return False
        for uuid in uuids:
            self._leaving.setdefault(uuid, reason)
        return True

    def leaves(self, uuid: str) -> str | None:
        """The reason why this member must leave, or None."""
        return self._leaving.get(uuid)

    def begins_step(self, uuid: str) -> None:
        self._in_step.add(uuid)

    def ends_step(self, uuid: str) -> None:
        self._in_step.discard(uuid)

    def step_committed(self) -> None:
        """The step is over, also for a member that missed it and still waits for a quorum."""
        self._in_step.clear()

    def idle(self, living: Collection[str]) -> bool:
        """Whether no live member is in a step."""
        self._in_step &= set(living)
        return not self._in_step
