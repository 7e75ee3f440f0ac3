"""Which job may write to a mirror.

The writer rewrites its claim regularly. Other jobs watch for that change on their own clock, so
the clocks of two machines are never compared.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import sys
import threading
import time
from collections.abc import Callable, Generator
from pathlib import Path

import msgspec

from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.config.derived.mirror import KEY
from torchtitan_rl_ft.job.experiment import Experiment
from torchtitan_rl_ft.job.mirror.identity import Identity
from torchtitan_rl_ft.job.mirror.manifest import WRITER, Manifest
from torchtitan_rl_ft.job.mirror.store import MirrorError, MirrorRefused, Store, started

RENEW_S = 10.0
WATCH_S = 25.0
"""A writer that has renewed its claim within this time is running."""

EXPIRY_S = 120.0
RELEASE_S = 2.0


class Writer(msgspec.Struct):
    """The content of `mirror-writer.json`. Any field may be missing."""

    host: str = "an unknown host"
    job: str = ""
    folder: str = ""
    experiment: Experiment | None = None
    pid_space: str = ""
    process: ProcessId | None = None
    renewals: int = 0

    @classmethod
    def of(cls, store: Store) -> Writer | None:
        """Read a mirror's claim. Returns None if there is none, or if its process was on this host
        and is gone."""
        data = store.read(WRITER)
        if data is None:
            return None
        try:
            stored = msgspec.json.decode(data, type=dict)
            if "recipe" in stored:
                stored = from_upgrade("mirror:converted")(stored)
            writer = msgspec.convert(stored, cls)
        except msgspec.DecodeError:
            return cls()
        return None if writer.is_here and writer.process and not writer.process.alive() else writer

    def __str__(self) -> str:
        return f"{self.folder or 'a folder'} on {self.host}"

    @property
    def is_here(self) -> bool:
        """Whether the writer's pid means the same in this process."""
        return (self.host, self.pid_space) == (socket.gethostname(), _pid_space())

    def has_ended(self, held: Manifest | None) -> bool:
        """Whether the upload `held` is the last one of this writer."""
        return bool(held and held.ending and held.writer == self.job)

    def renews(self, store: Store) -> bool:
        """Whether the writer is still running. This watches its claim for up to `WATCH_S`."""
        if self.process is None:
            return False
        text = f"waiting up to {WATCH_S:g} s to see whether the job in {self} is still running"
        print(f"torchtitan: {text}", file=sys.stderr, flush=True)
        end_s = time.monotonic() + WATCH_S
        now = Writer.of(store)
        while now == self and time.monotonic() < end_s:
            time.sleep(RENEW_S / 10)
            now = Writer.of(store)
        return now not in (self, None)


def _pid_space() -> str:
    """Identify this boot and pid namespace. Containers may share a host name."""
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot_id} {os.readlink('/proc/self/ns/pid')}"


class Claim:
    """One job's claim to be the only writer of a mirror. Methods raise MirrorError.

    A store has no locks. So the job writes its claim, and calls `require` before each change that
    could harm another job's upload.

    Attributes:
        job: The random id under which this job writes.
        wanted: Whether `kept` renews the claim, or gives it up.
    """

    def __init__(self, store: Store, folder: Path, identity: Identity | None) -> None:
        """A command that does not train has no `identity`."""
        self._store, self._identity, self.job = store, identity, secrets.token_hex(8)
        own = identity.experiment if identity else None
        self._me = Writer(
            socket.gethostname(), self.job, str(folder), own, _pid_space(), ProcessId.current()
        )
        self._predecessor: str | None = None
        self._seen: Writer | None = None
        self._seen_s, self._seen_to_renew = 0.0, False
        self.wanted = False

    def renew(self) -> None:
        """Write the claim, unless another job holds it."""
        if self._other() is None:
            self._write()

    def take(self, held: Manifest | None, make_room: Callable[[], None]) -> None:
        """Become the writer. `held` is the newest upload, and `make_room` frees space in a full
        store.

        A job displaces only the writer that it has found at its start, so two jobs do not take
        turns. That writer must be the same experiment, or have ended.
        """
        other = self._other()
        if other:
            differs = self._identity and self._identity.differences(other.experiment)
            yields = other.has_ended(held) or not differs
            if other.job != self._predecessor or not yields:
                raise self._refusal(other)
        try:
            self._write()
        except MirrorError:  # a full store does not even take the claim
            make_room()
            self._write()

    def require(self) -> None:
        """Raise unless the claim in the store is still this job's."""
        writer = Writer.of(self._store)
        if writer is None:
            raise MirrorError(f"another job has used the mirror {self._store.url} meanwhile")
        if writer.job != self.job:
            raise self._refusal(writer)

    def release(self) -> None:
        """Remove the claim if it is this job's, so that the next job need not wait for it to
        expire."""
        writer = Writer.of(self._store) if self._me.renewals else None
        if writer and writer.job == self.job:
            self._store.remove([WRITER])

    @contextlib.contextmanager
    def kept(self) -> Generator[None]:
        """Renew the claim in a thread while it is `wanted`, and release it at the end."""
        over = threading.Event()

        def keep() -> None:
            while not over.wait(RENEW_S):
                with contextlib.suppress(OSError):  # uploads report it
                    if self.wanted:
                        self.renew()
                    else:
                        self.release()
            self.release()

        keeping = started(keep)
        try:
            yield
        finally:
            over.set()
            with contextlib.suppress(OSError):  # then the claim expires
                keeping.result(RELEASE_S)

    def _write(self) -> None:
        self._me.renewals += 1
        self._store.write(WRITER, msgspec.json.encode(self._me))

    def _other(self) -> Writer | None:
        """Return another job whose claim has not expired.

        A claim expires when this job has seen it unchanged for `EXPIRY_S`.
        """
        writer = Writer.of(self._store)
        if self._predecessor is None:
            self._predecessor = writer.job if writer else self.job
        if writer != self._seen:
            self._seen_to_renew = bool(writer and self._seen and writer.job == self._seen.job)
            self._seen_s, self._seen = time.monotonic(), writer
        expired = time.monotonic() - self._seen_s > EXPIRY_S
        return None if writer is None or writer.job == self.job or expired else writer

    def _refusal(self, other: Writer) -> MirrorError:
        """Return the error for another writer. It is final only if that job is known to be
        running."""
        verb = "writes to" if other.job == self._predecessor else "has taken over"
        text = f"another job {verb} the mirror {self._store.url} ({other})"
        renews = other == self._seen and self._seen_to_renew
        if other.is_here or (renews and time.monotonic() - self._seen_s < WATCH_S):
            return MirrorRefused(f"{text}: end one of the two, or give it another {KEY}")
        return MirrorError(f"{text}. If it has ended, uploads continue within {EXPIRY_S:g} s")
