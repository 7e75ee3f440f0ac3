"""The stored format of a mirror.

    manifest-NUMBER-HASH.json   the files of one upload. It is written after them.
    lasting-step-N-HASH.json    the files of a checkpoint that stays
    blocks/HASH.block           a part of a file, so that no upload repeats what is unchanged
    export-step-N-HASH/         an export as ordinary files, which other programs can load
    mirror-writer.json          the job that may write

Nothing else in the mirror's folder is read or removed.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Annotated

import msgspec
from xxhash import xxh3_128_hexdigest

from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.job.experiment import Experiment
from torchtitan_rl_ft.job.mirror.store import MirrorError, MirrorRefused, Store

FORMAT = 2
BLOCK_BYTES = 8 << 20
BLOCKS, WRITER = "blocks", "mirror-writer.json"
CHECKPOINTS = "checkpoint"
"""Stands for `checkpoint.folder` in the names of files."""

BLOCK_NAME = re.compile(r"[0-9a-f]{32}\.block(\.[0-9a-f]{8}\.partial)?")
_NAME = re.compile(r"manifest-(\d{10})-([0-9a-f]{32})\.json")
_EXPORTED = re.compile(r"export\w*-step-\d+-[0-9a-f]{8}/.+")

digest = xxh3_128_hexdigest


class Entry(msgspec.Struct, omit_defaults=True):
    """One file of an upload."""

    size: Annotated[int, msgspec.Meta(ge=0)]
    blocks: list[Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]]
    whole: str = ""
    """Where the mirror has the file in one piece. `blocks` then only verifies it."""

    def spans(self) -> Iterator[tuple[str, int, int]]:
        """The hash, start and length of each block."""
        for block, start in zip(self.blocks, range(0, self.size, BLOCK_BYTES), strict=True):
            yield block, start, min(BLOCK_BYTES, self.size - start)


class Rollback(msgspec.Struct):
    """One rollback of the run. The folder and the mirror compare their lists of them."""

    wall_s: float
    from_step: int
    to_step: int | None = None
    """Set if the user has agreed to lose the final exports of later steps."""


class Ending(msgspec.Struct):
    """How a job has ended, for the last event of a run that is downloaded."""

    cause: str
    exit_code: int


class Manifest(msgspec.Struct, kw_only=True):
    """One upload: where the run stood, which job wrote it, and its files."""

    format: int = FORMAT
    run: str
    rollbacks: list[Rollback]
    """These two are from the `Lineage`."""

    journal: str
    step: int
    history_id: str
    """These two are the checkpoint's. Step 0 has none."""

    tip: int
    """The last committed step."""

    host: str
    folder: str
    writer: str = ""
    experiment: Experiment
    ending: Ending | None = None
    """How the job has ended. Its last event follows its last upload."""

    files: dict[str, Entry]
    exported: list[str] = []
    """All files of exports that the mirror may have, also replaced and unfinished ones."""

    finals: list[str] = []
    """The folders of the exports with which the run has been complete before."""

    def __post_init__(self) -> None:
        check_files(self.files, [*self.exported, *(f"{folder}/*" for folder in self.finals)])

    @property
    def is_complete(self) -> bool:
        return self.ending is not None and not self.ending.exit_code


def block_name(block: str) -> str:
    return f"{BLOCKS}/{block}.block"


def check_files(files: dict[str, Entry], exported: Iterable[str] = ()) -> None:
    """Refuse names that would lead out of a run folder or an export, since a manifest comes from
    outside. Raises ValueError."""
    for name, entry in files.items():
        if not _is_inside(name) or name == CHECKPOINTS:
            raise ValueError(f"{name!r} is not a file of a run folder")
        if len(entry.blocks) != -(-entry.size // BLOCK_BYTES):
            raise ValueError(f"the blocks of {name!r} do not match its size")
    for name in (*exported, *(entry.whole for entry in files.values() if entry.whole)):
        if not (_is_inside(name) and _EXPORTED.fullmatch(name)):
            raise ValueError(f"{name!r} is not a file of an export")


def _is_inside(name: str) -> bool:
    return not ({"", ".", ".."} & set(name.split("/")) or name.startswith(".") or "\0" in name)


class Changed(MirrorError):
    """The mirror has other manifests than a moment ago, so what was read of it is outdated."""

    def __init__(self, url: str) -> None:
        super().__init__(f"another job has written to the mirror {url} meanwhile")


class Manifests:
    """The manifests in a store, as read when this was created.

    Raises MirrorError, also if all of them are damaged.

    Attributes:
        names: All manifests, newest first.
        damage: One message for each that cannot be used.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self.names = self._list()
        self._intact: dict[str, Manifest] = {}
        self.damage: list[str] = []
        for name in self.names:
            try:
                self._intact[name] = self._read(name)
            except (ValueError, msgspec.DecodeError) as e:
                self.damage.append(f"{name} is damaged ({e})")
        if self.names and not self.intact:
            raise damaged(store, self.damage)

    @property
    def intact(self) -> list[Manifest]:
        """The manifests that could be read, newest first."""
        return [self._intact[name] for name in self.names if name in self._intact]

    @property
    def newest(self) -> Manifest | None:
        return next(iter(self.intact), None)

    def add(self, manifest: Manifest) -> None:
        """Write the next manifest, which completes an upload, and read it back. Its name has its
        checksum."""
        self.require_current()
        data = msgspec.json.encode(manifest)
        number = int(self.names[0].split("-")[1]) + 1 if self.names else 1
        name = f"manifest-{number:010}-{digest(data)}.json"
        self._store.write(name, data)
        if self._store.read(name) != data:
            raise MirrorError(f"the mirror {self._store.url} has not kept {name}")
        self.names, self._intact[name] = [name, *self.names], manifest

    def remove_older(self) -> None:
        """Remove all manifests but the newest intact one."""
        newest = max(self._intact)
        self._store.remove(name for name in self.names if name != newest)
        self.names = [newest]

    def require_current(self) -> None:
        """Raise Changed if another job has added or removed a manifest."""
        if self._list() != self.names:
            raise Changed(self._store.url)

    def _list(self) -> list[str]:
        return sorted(filter(_NAME.fullmatch, self._store.sizes()), reverse=True)

    def _read(self, name: str) -> Manifest:
        """Read and verify one manifest, and convert an earlier format. Raises ValueError if it is
        damaged."""
        url = self._store.url
        data = self._store.read(name)
        if data is None:
            raise Changed(url)
        if not name.endswith(f"-{digest(data)}.json"):
            raise ValueError("its checksum differs")
        stored = msgspec.json.decode(data, type=dict)
        found = stored.get("format")
        if found == 1:
            stored = from_upgrade("mirror:converted")(stored)
        elif found != FORMAT:
            raise MirrorRefused(
                f"the mirror {url} has format {found!r}, and this version reads {FORMAT}: use the "
                "version that wrote it"
            )
        return msgspec.convert(stored, Manifest)


def damaged(store: Store, problems: list[str], lasting: str = "") -> MirrorRefused:
    """Return the error for a mirror without a usable upload. `lasting` lists the steps of the older
    checkpoints that it still has."""
    older = f"get a lasting checkpoint ({lasting}) with `torchtitan download --step`, "
    return MirrorRefused(
        f"the mirror {store.url} holds no whole upload: {'; '.join(problems)}. Restore its files, "
        f"{older if lasting else ''}or name another checkpoint.mirror"
    )
