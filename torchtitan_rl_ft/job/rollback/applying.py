"""Applies a rollback so that a kill at any point leaves the run before it or after it.

Writing `rollback.json` decides the rollback. Every later action can be repeated, and the file goes
last. Each command that finds the file completes the rollback before it reads the run.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Generator
from dataclasses import replace

import msgspec

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.events import model_cache
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import Event, EventList, EventLog, Kind, parse_event
from torchtitan_rl_ft.base.events.parts import write_waiting
from torchtitan_rl_ft.base.host.storage import mount_of
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.board import Board
from torchtitan_rl_ft.config.derived import homes
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import run_lock
from torchtitan_rl_ft.job.mirror.lineage import note_rollback
from torchtitan_rl_ft.job.mirror.manifest import Rollback
from torchtitan_rl_ft.job.rollback import later_files
from torchtitan_rl_ft.job.rollback.target import Target
from torchtitan_rl_ft.job.session import SERVING, Session
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.serving.policy.versions import VersionStore


class Intent(msgspec.Struct):
    """The content of `rollback.json`."""

    step: int
    checkpoint_step: int
    tip: int
    sealed: int
    wall_s: float

    @classmethod
    def of(cls, target: Target) -> Intent:
        return cls(target.step, target.base.step, target.tip, target.sealed, time.time())


@contextlib.contextmanager
def stopped(folder: RunFolder, *, to_write: bool) -> Generator[None]:
    """Keep jobs from starting in the folder. Unless it is `to_write`, no file changes.

    Raises ConfigError if a job or one of its roles is running, and OSError.
    """

    def running(what: str, remedy: str = "") -> ConfigError:
        remedy = remedy or f"wait for it, or end it with `torchtitan stop {folder.path}`"
        return ConfigError(f"{what} is running in {folder.path}: {remedy}")

    with contextlib.ExitStack() as stack:
        path = folder.path / run_lock.LOCK_FILE
        if to_write or path.exists():
            lock = stack.enter_context(open(path, "a+b" if to_write else "rb"))
            if not files.lock(lock, shared=not to_write):
                time.sleep(run_lock.LOCK_RETRY_S)  # `status` holds it for a moment
            if not files.lock(lock, shared=not to_write):
                host = os.pread(lock.fileno(), 255, 0).decode(errors="replace")
                holder = f"a job on {host}" if host else "a job"
                raise running(f"{holder}, or another rollback,")
        path = folder.journal / "owner.lock"
        if path.exists():
            lock = stack.enter_context(open(path, "rb"))
            if not files.lock(lock, shared=True, posix=True):
                raise running("a rollout role", "end it first")
        roles = [] if homes.is_new_copy(folder) else folder.roles()  # else they are the original's
        for role in roles:
            if role.name == SERVING or not role.alive():
                continue
            if role.host == socket.gethostname():
                raise running(f"the role {role.name}", f"end process {role.pid} first")
            if not mount_of(folder.path).shows_all_locks:
                remedy = f"end it there. If it has ended, remove {folder.path / 'roles'}"
                raise running(f"a job on {role.host}", remedy)
        yield


def kept_session(job: Resolved) -> Session | None:
    """The session on this host that holds the run's latest weights. Raises SessionUnreadable."""
    session = Session(job)
    record = session.folder.read()
    ours = record and record.run_folder == str(job.run_folder.path)
    return session if record and ours and record.serving.alive() is not None else None


def roll_back(job: Resolved, target: Target) -> None:
    """Take a run back to `target` in its own folder, and end its kept session.

    The caller holds `stopped`. Raises JournalError, OSError, VersionsCorrupt.
    """
    folder, intent = job.run_folder, Intent.of(target)
    VersionStore(folder.weights)  # whatever is damaged must fail before the decision
    with open_journal(folder) as journal:
        session = kept_session(job)
        if session:
            session.discard()
        files.write_atomic(folder.rollback, msgspec.json.encode(intent))
        apply(job, journal, intent)


def finish_interrupted(folder: RunFolder) -> int | None:
    """Complete a rollback that was decided, and return its step. Raises like `roll_back`, and
    ConfigError."""
    with stopped(folder, to_write=True):
        content = files.read_if_exists(folder.rollback)
        if content is None:
            return None
        try:
            intent = msgspec.json.decode(content, type=Intent)
        except msgspec.DecodeError as e:
            raise ConfigError(
                f"{folder.rollback} is damaged ({e}): remove it, and repeat the rollback"
            ) from e
        with open_journal(folder) as journal:
            apply(Resolved.read(folder.path), journal, intent)
    return intent.step


def open_journal(folder: RunFolder) -> Journal:
    """Open a stopped run's journal for writing. Its events are dropped, because no job is there to
    own them."""
    shared = mount_of(folder.path).on_network
    return Journal.open(folder.journal, events=EventList(), exclusive=shared)


def apply(job: Resolved, journal: Journal, intent: Intent) -> None:
    """Discard the journal's entries, the files and the log lines after the intent's step.

    Every action can be repeated. The last one removes `rollback.json`, which lets jobs start again.
    """
    folder, step = job.run_folder, intent.step
    reason = f"rolled back from step {intent.tip} to {step}"
    again = set(journal.discard_after(step, reason=reason, member=ev.ROLLBACK, stopped=True).groups)
    later_files.remove_after(job, step, intent.sealed)
    VersionStore(folder.weights).forget(lambda numbered: numbered.version.step > step)
    model_cache.forget_metrics(folder)
    later_files.remove_lines(folder.metrics, "step", lambda n: n > step)
    issued = journal.counts()["issued"]
    for path in (folder.older_transcripts, folder.transcripts):
        later_files.remove_lines(path, "group", lambda n: n > issued or n in again)
    note_rollback(folder, Rollback(intent.wall_s, intent.tip, step))
    _log(folder, intent, reason)
    folder.rollback.unlink(missing_ok=True)
    files.fsync_dir(folder.path)


def _log(folder: RunFolder, intent: Intent, reason: str) -> None:
    """Append the rollback to the event log, unless an interrupted attempt has done so."""
    write_waiting(Board.of(folder.path), folder.events)
    data = {"checkpoint_step": intent.checkpoint_step, "at_wall_s": intent.wall_s}
    event = after_last_event(folder, ev.ROLLBACK, Kind.DISCARD, ev.ROLLBACK)
    if event and event.data != data:
        append_event(folder, replace(event, cause=reason, step=intent.step, data=data))


def after_last_event(folder: RunFolder, name: str, kind: Kind, phase: str) -> Event | None:
    """An event between two jobs, with the data of the last one. It also takes its clocks, or the
    last job would seem to have lasted until now. This host may have another monotonic clock."""
    for last in JsonlTail(folder.events, parse=parse_event).last(1):
        event = replace(last, role=name, name=name, attempt=1, pid=os.getpid(), node=None)
        return replace(event, kind=kind, phase=phase, cause=None, step=None, version=None)
    return None


def append_event(folder: RunFolder, event: Event) -> None:
    """Add one event to a stopped run's log, durably."""
    log = EventLog(folder.events, run=event.run, role=event.role, name=event.name)
    with contextlib.closing(log):
        log.append(event)
    files.fsync_dir(folder.events)
