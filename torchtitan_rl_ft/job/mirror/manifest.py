"""The stored format of a mirror.

    manifest-NUMBER-HASH.json   the files of one upload. It is written last.
    blocks/HASH.block           a part of a file, so that no upload repeats what is unchanged
    export-step-N-HASH/         an export as ordinary files, which other programs can load
    mirror-writer.json          the job that may write

Nothing else in the mirror's folder is read or removed.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Annotated

import msgspec
from xxhash import xxh3_128_hexdigest

from torchtitan_rl_ft.job.mirror.recipe import Recipe
from torchtitan_rl_ft.job.mirror.store import MirrorError, MirrorRefused, Store

FORMAT = 1
BLOCK_BYTES = 8 << 20
BLOCKS, WRITER = "blocks", "mirror-writer.json"
CHECKPOINTS = "checkpoint"
"""Stands for `checkpoint.folder` in the names of files."""

BLOCK_NAME = re.compile(r"[0-9a-f]{32}\.block(\.[0-9a-f]{8}\.partial)?")
_NAME = re.compile(r"manifest-(\d{10})-([0-9a-f]{32})\.json")
_EXPORTED = re.compile(r"export\w*-step-\d+-[0-9a-f]{8}/.+")

digest = xxh3_128_hexdigest


class Entry(msgspec.Struct, omit_defaults=True):
    size: Annotated[int, msgspec.Meta(ge=0)]
    blocks: list[Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]]
    whole: str = ""
    """Where the mirror has the file in one piece. `blocks` then only verifies it."""

    def spans(self) -> Iterator[tuple[str, int, int]]:
        """The hash, start and length of each block."""
        for block, start in zip(self.blocks, range(0, self.size, BLOCK_BYTES), strict=True):
            yield block, start, min(BLOCK_BYTES, self.size - start)


class Rollback(msgspec.Struct):
    wall_s: float
    from_step: int


class Ending(msgspec.Struct):
    cause: str
    exit_code: int


class Manifest(msgspec.Struct, kw_only=True):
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
    recipe: Recipe
    ending: Ending | None = None
    """How the job has ended. Its last event follows its last upload."""

    files: dict[str, Entry]

    def __post_init__(self) -> None:
        for name, entry in self.files.items():
            if not _is_inside(name) or name == CHECKPOINTS:
                raise ValueError(f"{name!r} is not a file of a run folder")
            if entry.whole and not (_is_inside(entry.whole) and _EXPORTED.fullmatch(entry.whole)):
                raise ValueError(f"{entry.whole!r} is not a file of an export")
            if len(entry.blocks) != -(-entry.size // BLOCK_BYTES):
                raise ValueError(f"the blocks of {name!r} do not match its size")

    @property
    def size(self) -> int:
        return sum(entry.size for entry in self.files.values())

    def objects(self) -> dict[str, int]:
        """The name and size of all that it needs in the store."""
        entries = self.files.values()
        spans = (span for entry in entries if not entry.whole for span in entry.spans())
        blocks = {block_name(block): length for block, _, length in spans}
        return blocks | {entry.whole: entry.size for entry in entries if entry.whole}


def block_name(block: str) -> str:
    return f"{BLOCKS}/{block}.block"


def _is_inside(name: str) -> bool:
    return not ({"", ".", ".."} & set(name.split("/")) or name.startswith(".") or "\0" in name)


class Manifests:
    """Those in a store. Raises MirrorError, also if all of them are damaged."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.names = sorted(filter(_NAME.fullmatch, store.sizes()), reverse=True)
        self.intact: list[Manifest] = []
        """Newest first."""

        self.damage: list[str] = []
        for name in self.names:
            try:
                self.intact.append(self._read(name))
            except (ValueError, msgspec.DecodeError) as e:
                self.damage.append(f"{name} is damaged ({e})")
        if self.names and not self.intact:
            raise damaged(store, self.damage)

    @property
    def newest(self) -> Manifest | None:
        return next(iter(self.intact), None)

    def add(self, manifest: Manifest) -> None:
        """Write the next one, and read it back. Its name has its checksum."""
        data = msgspec.json.encode(manifest)
        number = int(self.names[0].split("-")[1]) + 1 if self.names else 1
        self._store.write(name := f"manifest-{number:010}-{digest(data)}.json", data)
        if self._store.read(name) != data:
            raise MirrorError(f"the mirror {self._store.url} has not kept {name}")

    def _read(self, name: str) -> Manifest:
        url = self._store.url
        if (data := self._store.read(name)) is None:
            raise MirrorError(f"another job has changed the mirror {url} while it was read")
        if not name.endswith(f"-{digest(data)}.json"):
            raise ValueError("its checksum differs")
        if (found := msgspec.json.decode(data, type=dict).get("format")) != FORMAT:
            raise MirrorRefused(
                f"the mirror {url} has format {found!r}, and this version reads {FORMAT}: use the "
                "version that wrote it"
            )
        return msgspec.json.decode(data, type=Manifest)


def damaged(store: Store, problems: list[str]) -> MirrorRefused:
    return MirrorRefused(
        f"the mirror {store.url} holds no whole upload: {'; '.join(problems)}. Restore its files, "
        "or name another checkpoint.mirror"
    )
