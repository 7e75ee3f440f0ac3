"""Whether a mirror belongs to a run folder, and which of the two is further on.

A step alone cannot say which is further on, because a rollback makes a run go back on purpose. So
both sides list the run's rollbacks. The side that has more of them wins, and steps decide only if
the lists are equal. If neither list continues the other, the user must choose.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from pathlib import Path

import msgspec

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.job.mirror.manifest import Manifest, Rollback
from torchtitan_rl_ft.job.mirror.store import MirrorRefused
from torchtitan_rl_ft.job.rollback.target import Target
from torchtitan_rl_ft.journal.read_only import superseded_versions

FILE = "mirror.json"


class Lineage(msgspec.Struct):
    """The content of `mirror.json`, which ties a run folder to its mirror. Methods raise
    OSError."""

    run: str
    """Unlike the journal's id, a copy of the run does not inherit this one."""

    folder: str
    rollbacks: list[Rollback] = []
    """Without them, going back would look like being outdated."""

    @classmethod
    def of(cls, folder: RunFolder) -> Lineage | None:
        """Read a folder's lineage. Returns None if the run has never had a mirror, or is a copy of
        a run that still exists."""
        own = cls._read(folder.path)
        if own is None:
            return None
        with contextlib.suppress(PermissionError, NotADirectoryError):
            first = cls._read(Path(own.folder))
            if first and first.run == own.run and not os.path.samefile(own.folder, folder.path):
                return None
        return own

    @classmethod
    def settled_in(cls, folder: RunFolder) -> Lineage:
        """Create it if needed, and note a move of the run."""
        own = cls.of(folder) or cls(secrets.token_hex(8), "")
        if own.folder != str(folder.path):
            own.write(folder)
        return own

    @classmethod
    def _read(cls, folder: Path) -> Lineage | None:
        content = files.read_if_exists(folder / FILE)
        try:
            return None if content is None else msgspec.json.decode(content, type=cls)
        except msgspec.DecodeError as e:
            raise MirrorRefused(
                f"{folder / FILE} is damaged ({e}): remove it, and name another checkpoint.mirror"
            ) from None

    def write(self, folder: RunFolder) -> None:
        self.folder = str(folder.path)
        files.write_atomic(folder.path / FILE, msgspec.json.encode(self))


def note_rollback(folder: RunFolder, rollback: Rollback) -> None:
    """Record a rollback, so that the next start does not download the steps that it has discarded.
    This can be repeated."""
    own = Lineage.of(folder)
    if own and rollback not in own.rollbacks:
        own.rollbacks.append(rollback)
        own.write(folder)


def another_run(url: str, held: Manifest, folder: RunFolder) -> MirrorRefused:
    return MirrorRefused(
        f"the mirror {url} holds another run ({held.folder} on {held.host}, at step {held.step}) "
        f"than {folder.path}: name another checkpoint.mirror. A copy of a run needs its own"
    )


def is_ahead(
    url: str, held: Manifest, folder: RunFolder, journal: str, target: Target | None
) -> bool:
    """Whether the mirror is further on than the folder, which would resume from `target`.

    Raises MirrorRefused if neither continues the other, and JournalError.
    """
    own = Lineage.of(folder)
    if own is None or (own.run, journal) != (held.run, held.journal):
        raise another_run(url, held, folder)

    def has_passed(step: int) -> bool:
        """Whether the mirror is beyond `step`, on a history that this folder has not discarded."""
        version = held.step, held.history_id
        return held.step > step and version not in superseded_versions(folder.journal)

    # A rollback of an outdated folder must not discard steps that its user has not seen.
    unseen = any(has_passed(r.from_step) for r in own.rollbacks[len(held.rollbacks) :][:1])
    if unseen or any(a != b for a, b in zip(own.rollbacks, held.rollbacks, strict=False)):
        raise MirrorRefused(
            f"{folder.path} was rolled back, but its mirror {url} has gone on separately, to step "
            f"{held.step} on {held.host}: to continue from the mirror, name an empty "
            "job.dump_folder, and otherwise another checkpoint.mirror"
        )
    if own.rollbacks != held.rollbacks:
        return len(held.rollbacks) > len(own.rollbacks)
    step, sealed = (target.base.step, target.sealed) if target else (0, 0)
    # A complete run may lack a last save.
    return has_passed(step) or (held.is_complete and held.step == step and held.tip > sealed)
