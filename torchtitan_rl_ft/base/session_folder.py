"""The session folder, through which the next job finds the engines of an earlier one.

A serving session is a serving role with its engines. One job owns it at a time, and it may be kept
for the next job. It belongs to the host of its serving role, so its folder is outside the run
folder:

    $XDG_STATE_HOME/torchtitan_rl_ft/sessions/<id>/
        session.json    serving process, owner and frozen configuration (written by serving)
        engines.json    processes and files of the engines (serving/engines/records.py)
        loans.json      slots that are lent to trainers (serving/engines/lent_slots.py)
        scale.json      the slots of a scaled pool (serving/engines/scaling.py)
        cluster         the address of the engines' Ray cluster, and the session's name there
        token           the secret of the HTTP routes, mode 0600
        serving.lock    held by the serving process
        warden.lock     held by the reaper (serving/session/reaper.py)

This module uses only the standard library, because the reaper imports it.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import socket
import time
from collections.abc import Generator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from torchtitan_rl_ft import __version__
from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.run_folder import ProcessId, state_home
from torchtitan_rl_ft.base.storage.board import remove_abandoned

JOB_ENV = "TORCHTITAN_RL_FT_JOB"
"""The `Owner` that started this role, as JSON. Unset for a role that was started by hand."""

FORMAT = 1


class SessionUnreadable(Exception):
    """A file of the session cannot be read, so its owner or its engines are unknown."""


class SessionBusy(Exception):
    """Another process serves the session."""


def boot_s() -> float:
    """Seconds since boot, including suspend. Clock changes do not affect it."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@dataclass(frozen=True)
class HostProcess:
    """A process on any host."""

    pid: int
    start_time: float  # seconds between boot and its start
    host: str

    @property
    def id(self) -> ProcessId:
        return ProcessId(self.pid, self.start_time)

    def alive(self) -> bool | None:
        """Returns None for a process on another host."""
        return self.id.alive() if self.host == socket.gethostname() else None


@dataclass(frozen=True)
class Owner(HostProcess):
    """A job, that is, one `torchtitan run`, identified by its supervisor process."""

    attempt: str
    """The job id: a random string that differs for each `torchtitan run`."""

    run_folder: str

    @classmethod
    def this_process(cls, attempt: str, run_folder: Path) -> Owner:
        me = ProcessId.current()
        return cls(me.pid, me.start_time, socket.gethostname(), attempt, str(run_folder))

    @classmethod
    def from_environment(cls) -> Owner | None:
        """The job that started this role, or None if it was started by hand."""
        text = os.environ.get(JOB_ENV)
        return cls(**json.loads(text)) if text else None

    def environment(self) -> dict[str, str]:
        return {JOB_ENV: json.dumps(asdict(self))}

    def __str__(self) -> str:
        return f"the job in {self.run_folder} (process {self.pid} on {self.host})"


@dataclass(frozen=True)
class ServingAt(HostProcess):
    """A serving role. `url` is empty until it is ready."""

    url: str
    log: str
    """Its log file; empty when it has none."""


@dataclass(frozen=True)
class Trainer(HostProcess):
    """A trainer process that a session ends when its job has died."""

    route = "/v1/trainers"
    answer = object

    attempt: str
    name: str


@dataclass(frozen=True)
class SessionRecord:
    """The content of session.json."""

    id: str
    rule: str
    """The rule by which the id was derived."""

    serving: ServingAt
    owner: Owner | None = None
    by_hand: bool = False
    """Serving was started without a job, so the session has no owner and never expires."""

    last_attempt: str = ""
    """The job id of the current or last owner."""

    run_folder: str = ""
    """That job's run folder, which serving uses too."""

    published: bool = False
    """The owner's trainer has published a policy."""

    frozen: dict[str, Any] = field(default_factory=dict)
    retain_ttl_s: float = 0.0
    unowned_since_boot_s: float | None = None
    trainers: tuple[Trainer, ...] = ()
    warden: ProcessId | None = None
    """The reaper process."""

    release: str = __version__
    """The version of this package that started the session, or "" if the file names none. Only
    that version may take the session over, but any version can stop it."""

    def to_json(self) -> dict[str, Any]:
        return {"format": FORMAT, **asdict(self)}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> SessionRecord:
        """Raises ValueError, KeyError, TypeError."""
        fields: dict[str, Any] = {"release": "", **data}
        if fields.pop("format") != FORMAT:
            raise ValueError(f"format {data['format']}, not {FORMAT}")
        record = cls(**fields)
        owner, warden = fields["owner"], fields["warden"]
        return replace(
            record,
            serving=ServingAt(**fields["serving"]),
            owner=Owner(**owner) if owner is not None else None,
            trainers=tuple(Trainer(**t) for t in fields["trainers"]),
            warden=ProcessId(**warden) if warden is not None else None,
        )


def sessions_home() -> Path:
    return state_home() / "sessions"


class SessionFolder:
    """Paths of one session and its record."""

    def __init__(self, session_id: str, home: Path | None = None) -> None:
        self.id = session_id
        self.path = (home or sessions_home()) / session_id

    @classmethod
    def at(cls, path: Path) -> SessionFolder:
        return cls(path.name, path.parent)

    @classmethod
    def all(cls) -> list[SessionFolder]:
        """Sessions of this user on this host, by id."""
        if not sessions_home().is_dir():
            return []
        return [cls(p.name) for p in sorted(sessions_home().iterdir()) if p.is_dir()]

    @property
    def record_file(self) -> Path:
        return self.path / "session.json"

    @property
    def engines(self) -> Path:
        """The file of serving/engines/records.py."""
        return self.path / "engines.json"

    # Record -----------------------------------------------------------------------------

    def read(self) -> SessionRecord | None:
        """None when there is no such session. Raises SessionUnreadable."""
        try:
            text = _read(self.record_file)
            return None if text is None else SessionRecord.from_json(json.loads(text))
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as e:
            raise SessionUnreadable(
                f"{self.record_file} cannot be read ({type(e).__name__}: {e}): stop the "
                f"processes that it names, then remove {self.path}"
            ) from e

    def write(self, record: SessionRecord) -> None:
        self._make()
        write_atomic(self.record_file, json.dumps(record.to_json(), indent=1).encode())

    def remove(self) -> None:
        """Remove the record first, which ends the session. Remove the lock last, so that no file of
        a new session with the same id is removed."""
        self.record_file.unlink(missing_ok=True)
        memory = self.memory()
        if memory is not None:
            shutil.rmtree(memory, ignore_errors=True)
        for file in self.path.glob("*"):
            if file != self._lock_file:
                file.unlink(missing_ok=True)
        shutil.rmtree(self.path, ignore_errors=True)
        remove_abandoned()

    def _make(self) -> None:
        self.path.mkdir(parents=True, exist_ok=True, mode=0o700)

    # Engines ----------------------------------------------------------------------------

    def engine_processes(self) -> set[ProcessId]:
        """The living processes of the recorded engines. Engines on a cluster have none on this
        host. Raises SessionUnreadable."""
        if self.cluster() is not None:
            return set()
        found = set()
        try:
            text = _read(self.engines)
            if text is None:
                return set()
            for engine in json.loads(text).values():
                found |= {ProcessId(p["pid"], p["start_time"]) for p in engine["processes"]}
                found |= {ProcessId(*member) for member in engine["members"]}
            return {p for p in found if p.alive()}
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as e:
            raise SessionUnreadable(
                f"{self.engines} cannot be read ({type(e).__name__}: {e}): end the engines of the "
                "session that are still there, then remove the file"
            ) from e

    def living(self) -> bool:
        """Whether the owner, the serving role or an engine may be alive. Raises
        SessionUnreadable."""
        record = self.read()
        known = [] if record is None else [record.serving, record.owner]
        if any(p is not None and p.alive() is not False for p in known):
            return True
        return bool(self.engine_processes()) or (record is not None and self.cluster() is not None)

    # Cluster ----------------------------------------------------------------------------

    def hold_cluster(self, address: str) -> None:
        """Record that the session has places on this Ray cluster. Call it before the first one is
        reserved."""
        self._make()
        write_atomic(self.path / "cluster", f"{address}\n{self.places_owner}".encode())

    def cluster(self) -> str | None:
        """The address of the cluster, or None if the engines run on this host."""
        return self._on_cluster()[0] or None

    @property
    def places_owner(self) -> str:
        """The name under which the cluster knows the session. Other users of the cluster may have
        chosen the same id."""
        where = os.fsencode(f"{socket.gethostname()}:{self.path}")
        return self._on_cluster()[1] or f"{self.id}@{hashlib.sha256(where).hexdigest()[:8]}"

    def _on_cluster(self) -> tuple[str, str]:
        address, _, owner = (_read(self.path / "cluster") or "").partition("\n")
        return address, owner

    # Secret and locks -------------------------------------------------------------------

    def secret(self) -> str | None:
        return _read(self.path / "token")

    def write_secret(self, secret: str) -> None:
        self._make()
        write_atomic(self.path / "token", secret.encode())  # mode 0600

    def hold_memory(self, folder: Path) -> None:
        """Record the shared-memory folder of the weights, so that it is removed with the
        session."""
        self._make()
        write_atomic(self._memory_file, str(folder).encode())

    def memory(self) -> Path | None:
        """The shared-memory folder of the weights, if there is one."""
        try:
            return Path(self._memory_file.read_text())
        except OSError:
            return None

    @property
    def _memory_file(self) -> Path:
        return self.path / "memory"

    @property
    def _lock_file(self) -> Path:
        return self.path / "serving.lock"

    @property
    def _reaper_lock_file(self) -> Path:
        return self.path / "warden.lock"

    def serving_lock(self) -> contextlib.AbstractContextManager[None]:
        """Lock the session for one serving process until it exits. Raises SessionBusy."""
        self._make()
        return self._lock(self._lock_file)

    def reaper_lock(self) -> contextlib.AbstractContextManager[None]:
        """Raises SessionBusy while a reaper runs, and FileNotFoundError without a session."""
        return self._lock(self._reaper_lock_file)

    def may_be_locked(self) -> bool:
        """False if serving has held its lock, and neither it nor the reaper holds one now."""
        for path in (self._lock_file, self._reaper_lock_file):
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                if not files.lock_if_supported(file, shared=True):
                    return True
        return not self._lock_file.exists()

    @contextlib.contextmanager
    def _lock(self, file: Path) -> Generator[None]:
        fd = os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if not files.lock(fd):
                raise SessionBusy(f"session {self.id} is served by another process")
            if not files.is_at(fd, file):
                raise SessionBusy(f"session {self.id} is being removed")
            yield
        finally:
            os.close(fd)


def _read(path: Path) -> str | None:
    """None if the file or its session does not exist."""
    try:
        return path.read_text(encoding="utf-8")
    except (FileNotFoundError, NotADirectoryError):
        return None
