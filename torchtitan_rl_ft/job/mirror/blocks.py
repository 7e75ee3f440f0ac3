"""Cuts files into blocks, verifies them, and sends the blocks that the store lacks."""

from __future__ import annotations

import hashlib
import itertools
from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

from torchtitan_rl_ft.job.mirror.capture import Source
from torchtitan_rl_ft.job.mirror.manifest import BLOCK_NAME, BLOCKS, Entry, block_name, digest
from torchtitan_rl_ft.job.mirror.store import PARALLEL, MirrorError, Store, started

READERS = 4
"""Files that are read and hashed at once. One core's SHA-256 is slower than a fast network."""

Block = tuple[str, bytes]


class Blocks:
    """The blocks of one mirror. A block is named by its hash, so each content is sent once.

    Methods raise OSError.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._known: dict[Path, tuple[object, Entry]] = {}  # files that need no second read
        self.stored: dict[str, int] = {}
        self.damaged: set[str] = set()
        """The folders in which a file has failed its check."""

        self.sent_bytes = 0

    def refresh(self) -> None:
        """List the blocks in the store again."""
        listed = self._store.sizes(BLOCKS).items()
        self.stored = {f"{BLOCKS}/{name}": n for name, n in listed if BLOCK_NAME.fullmatch(name)}

    def has(self, entries: Iterable[Entry]) -> bool:
        """Whether the last listing has every block of these files, at its full length."""
        spans = (span for entry in entries if not entry.whole for span in entry.spans())
        return all(self.stored.get(block_name(block)) == length for block, _, length in spans)

    def begun(self, sources: Iterable[Source]) -> Iterator[str]:
        """The blocks that an unfinished upload of these files has left. A file is sent in order,
        so little is read of one that was not."""
        for source in sources:
            entry = self._entry(source)
            if entry:
                yield from map(block_name, entry.blocks)
                continue
            missing = 0
            for number, data in enumerate(source.blocks()):
                self._store.check()
                self._store.progress.note("compare", source.path, number)
                name = block_name(digest(data))
                yield name
                if name not in self.stored:
                    missing += 1
                if missing > PARALLEL:
                    break

    def describe(self, source: Source) -> Entry:
        """Return a file's size and the hashes of its blocks, without sending anything."""
        entry = self._entry(source)
        if entry is None:
            entry = Entry(0, [])
            for _ in self._read(source, entry):
                self._store.check()
        return entry

    def send(self, sources: dict[str, Source]) -> dict[str, Entry]:
        """Send the blocks of these files that the store lacks, and return their entries for a
        manifest.

        The store is then listed again, to see that it has kept them.
        """
        entries, unread = {}, []
        for name, source in sources.items():
            entry = self._entry(source)
            if not (entry and self.has([entry])):
                entry = Entry(0, [])
                unread.append(self._read(source, entry))
            entries[name] = entry

        def new_blocks() -> Iterator[Block]:
            for name, data in _interleaved(iter(unread)):
                self._store.check()
                if self.stored.get(name) != len(data):
                    self.stored[name] = len(data)
                    self.sent_bytes += len(data)
                    yield name, data

        self._store.write_all(new_blocks())
        self._known = {path: known for path, known in list(self._known.items()) if path.exists()}
        self.refresh()
        lost = [name for name, entry in entries.items() if not self.has([entry])]
        if lost:
            raise MirrorError(f"the mirror {self._store.url} has not kept {lost[0]}")
        return {name: e for name, e in entries.items() if e.size or not sources[name].optional}

    def _entry(self, source: Source) -> Entry | None:
        """Return a file's entry from an earlier read, if the file has not changed since."""
        identity, entry = self._known.get(source.path, (None, None))
        # The journal's copy is new each time, but a coarse clock may not show that.
        return entry if identity == source.identity and source.path.suffix != ".sqlite" else None

    def _read(self, source: Source, entry: Entry) -> Iterator[Block]:
        """Yield a file's blocks, and fill `entry` on the way.

        A file that the disk has damaged must not replace a good upload. So this raises MirrorError
        if it differs from the hash that the run has recorded.
        """
        sha256 = hashlib.sha256()
        for data in source.blocks():
            if source.sha256:
                sha256.update(data)
            entry.size += len(data)
            entry.blocks.append(digest(data))
            # `send` reads only a few blocks ahead, so this also shows that the store takes them.
            self._store.progress.note("read", source.path, len(entry.blocks))
            yield block_name(entry.blocks[-1]), data
        if not sha256.hexdigest().startswith(source.sha256):
            self.damaged.update(map(str, source.path.parents))
            raise MirrorError(f"{source.path} is damaged, so the mirror keeps its earlier upload")
        self._known[source.path] = source.identity, entry


def _interleaved(files: Iterator[Iterator[Block]]) -> Iterator[Block]:
    """Yield the blocks of all files, while threads read the next block of `READERS` files ahead."""
    reading = deque((f, started(partial(next, f, None))) for f in itertools.islice(files, READERS))
    while reading:
        file, future = reading.popleft()
        block = future.result()
        file = file if block else next(files, None)
        if file:
            reading.append((file, started(partial(next, file, None))))
        if block:
            yield block
