"""The journal's tables of checkpoints, published policies, duties and members."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.database import Database
from torchtitan_rl_ft.journal.protocol import CheckpointRef
from torchtitan_rl_ft.journal.records import Member
from torchtitan_rl_ft.journal.tables import Tables

OLD_CHECKPOINTS = 10
"""Checkpoints before the last freed step cannot be loaded. This many are listed, to say so."""


class Registry(Tables):
    """Stores rows about versions without checking that these are on the chain."""

    def __init__(self, db: Database, events: EventSink, wall_s: Callable[[], float]) -> None:
        super().__init__(db, events, wall_s)
        self._checkpoints = self._load_checkpoints()

    # Checkpoints and published policies --------------------------------------------------

    def add_checkpoint(self, checkpoint: CheckpointRef, saved_by: int | None = None) -> None:
        """Record a durable checkpoint, unless it is known. `saved_by` is a replica id."""
        step, history_id, path = checkpoint.step, checkpoint.token, checkpoint.path
        with self._change():
            with self._db.write() as db:
                added = db.execute(
                    "INSERT OR IGNORE INTO checkpoints (step, token, path, saved_wall_s)"
                    " VALUES (?, ?, ?, ?)",
                    (step, history_id, path, self._wall_s()),
                ).rowcount
                if added:
                    self._outbox.put(
                        db, ev.Checkpoint, step=step, path=path, token=history_id, saved_by=saved_by
                    )
            if added:
                self._checkpoints = self._load_checkpoints()

    def move_checkpoints(self, new_path: Callable[[str], str]) -> None:
        """Change the recorded paths, for a run that was copied or moved."""
        rows = self._db.all("SELECT path, id FROM checkpoints")
        moved = [(new, row) for old, row in rows if (new := new_path(old)) != old]
        if moved:
            with self._change():
                with self._db.write() as db:
                    db.executemany("UPDATE OR REPLACE checkpoints SET path = ? WHERE id = ?", moved)
                self._checkpoints = self._load_checkpoints()

    @property
    def checkpoints(self) -> Sequence[CheckpointRef]:
        """The recorded checkpoints, newest first; their files may be gone. Read-only."""
        return self._checkpoints

    def _load_checkpoints(self) -> list[CheckpointRef]:
        freed = int(self._meta("freed_through") or 0)
        query = "SELECT step, token, path FROM checkpoints WHERE {} ORDER BY step DESC, id DESC"
        rows = self._db.all(query.format("step >= ?"), freed)
        rows += self._db.all(query.format("step < ?") + " LIMIT ?", freed, OLD_CHECKPOINTS)
        return [CheckpointRef(*row) for row in rows]

    def add_published(self, version_number: int, version: Version) -> None:
        """Record that `version` was published as policy number `version_number`. Idempotent."""
        with self._change(), self._db.write() as db:
            added = db.execute(
                "INSERT OR IGNORE INTO published VALUES (?, ?, ?, ?)",
                (version_number, version.step, version.history_id, self._wall_s()),
            ).rowcount
            if added:
                self._outbox.put(
                    db,
                    ev.Publish,
                    step=version.step,
                    version=version_number,
                    token=version.history_id,
                )

    def published(self) -> tuple[int, Version] | None:
        """The number and the weights of the newest published policy."""
        row = self._db.one("SELECT version, step, token FROM published ORDER BY version DESC")
        return None if row is None else (row[0], Version(row[1], row[2]))

    def published_step(self, version_number: int) -> int:
        """The step of the policy with this number. A number that is not recorded yet counts as the
        one before it."""
        row = self._db.one(
            "SELECT step FROM published WHERE version <= ?"
            " ORDER BY version DESC, published_wall_s DESC LIMIT 1",
            version_number,
        )
        return 0 if row is None else row[0]

    # Duties and members ---------------------------------------------------------------------

    def grant_duty(self, kind: str, version: Version, era: int, holder: str) -> None:
        with self._change(), self._db.write() as db:
            db.execute(
                "INSERT INTO duties VALUES (?, ?, ?, ?, ?, 0) ON CONFLICT DO UPDATE"
                " SET holder = excluded.holder WHERE done = 0",
                (kind, version.step, version.history_id, era, holder),
            )

    def finish_duty(self, kind: str, version: Version, era: int, holder: str) -> None:
        with self._change(), self._db.write() as db:
            db.execute(
                "INSERT OR REPLACE INTO duties VALUES (?, ?, ?, ?, ?, 1)",
                (kind, version.step, version.history_id, era, holder),
            )

    def reopen_duty(self, kind: str, version: Version, era: int) -> None:
        """Mark a finished duty as not done."""
        with self._change(), self._db.write() as db:
            db.execute(
                "UPDATE duties SET done = 0 WHERE kind = ? AND step = ? AND token = ? AND era = ?",
                (kind, version.step, version.history_id, era),
            )

    def duty(self, kind: str, state: Version, era: int) -> tuple[str, bool] | None:
        """(holder, done), or None if the duty was never granted."""
        row = self._db.one(
            "SELECT holder, done FROM duties WHERE kind = ? AND step = ? AND token = ? AND era = ?",
            kind,
            state.step,
            state.history_id,
            era,
        )
        return None if row is None else (row[0], bool(row[1]))

    def duty_versions(self, kind: str) -> list[Version]:
        """The versions for which a duty of this kind was granted, the highest step first."""
        query = "SELECT step, token FROM duties WHERE kind = ? ORDER BY step DESC"
        return [Version(*row) for row in self._db.all(query, kind)]

    def add_member(self, member: Member) -> None:
        with self._db.write() as db:
            db.execute(
                "INSERT OR REPLACE INTO members VALUES (?, ?, ?, ?, ?)",
                (member.uuid, member.replica_id, member.pid, member.start_time, member.host),
            )
            if member.epoch:  # not a column, which would need a new journal format
                db.execute(
                    "INSERT OR REPLACE INTO meta VALUES ('epoch:' || ?, ?)",
                    (member.uuid, member.epoch),
                )

    def forget_members(self, uuids: Sequence[str]) -> None:
        with self._db.write() as db:
            db.executemany("DELETE FROM members WHERE uuid = ?", [(u,) for u in uuids])
            db.executemany("DELETE FROM meta WHERE key = 'epoch:' || ?", [(u,) for u in uuids])

    def members(self) -> list[Member]:
        rows = self._db.all(
            "SELECT replica_id, uuid, pid, start_time, host, coalesce(value, '') FROM members"
            " LEFT JOIN meta ON key = 'epoch:' || uuid"
        )
        return [Member(*row) for row in rows]
