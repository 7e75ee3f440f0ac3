"""The checkpoints that a mirror keeps for a rollback.

Each has a manifest of its own files alone. The newest upload's journal knows its data position.
"""

from __future__ import annotations

import contextlib
import re

import msgspec

from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.mirror.manifest import CHECKPOINTS, Entry, Manifest, check_files, digest
from torchtitan_rl_ft.job.mirror.store import Store
from torchtitan_rl_ft.journal.reach import Reach

_NAME = re.compile(r"lasting-step-\d+-[0-9a-f]{32}\.json")


class Checkpoint(msgspec.Struct):
    """The content of `lasting-step-N-HASH.json`."""

    run: str
    step: int
    history_id: str
    files: dict[str, Entry]

    def __post_init__(self) -> None:
        check_files(self.files)

    @classmethod
    def of(cls, held: Manifest) -> Checkpoint:
        """Take the checkpoint's files from an upload. Their blocks need not be sent again."""
        files = {n: e for n, e in held.files.items() if n.startswith(f"{CHECKPOINTS}/")}
        return cls(held.run, held.step, held.history_id, files)

    @property
    def folder(self) -> str:
        return min(self.files).split("/")[1]


class Lasting:
    """The lasting checkpoints in a store. Methods raise MirrorError."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.found: dict[str, Checkpoint] = {}
        """By the manifest's name. One that is damaged counts as removed."""

    def refresh(self) -> None:
        """Bring `found` up to date. A manifest never changes, so only new ones are read."""
        names = set(filter(_NAME.fullmatch, self._store.sizes()))
        self.found = {name: each for name, each in self.found.items() if name in names}
        new = sorted(names - self.found.keys())
        for name, data in zip(new, self._store.read_all((n, None, None) for n in new), strict=True):
            if data and name.endswith(f"-{digest(data)}.json"):
                with contextlib.suppress(msgspec.DecodeError):
                    self.found[name] = msgspec.json.decode(data, type=Checkpoint)

    def add(self, checkpoint: Checkpoint) -> None:
        """Keep a checkpoint whose blocks the store already has."""
        data = msgspec.json.encode(checkpoint)
        name = f"lasting-step-{checkpoint.step}-{digest(data)}.json"
        self._store.write(name, data)
        self.found[name] = checkpoint


def before(store: Store, held: Manifest) -> dict[int, Checkpoint]:
    """The lasting checkpoints that are older than that of `held`, by step. Raises MirrorError."""
    lasting = Lasting(store)
    lasting.refresh()
    return {c.step: c for c in lasting.found.values() if c.run == held.run and c.step < held.step}


def chosen(job: Resolved, reach: Reach, steps: set[int]) -> set[int]:
    """Which of these saved steps last. The journal marks one only when its removal is near."""
    interval = job.sections.recovery.keep_every_nth_checkpoint * job.get("checkpoint.interval")
    if not interval:
        return set(filter(reach.keeps_position, steps))
    return set({n // interval: n for n in sorted(steps, reverse=True) if n >= interval}.values())
