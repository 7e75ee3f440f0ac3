"""One upload. A kill at any point leaves the mirror with the upload before it, or with this one."""

from __future__ import annotations

import hashlib
import json
import posixpath
import secrets
import socket
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from torchtitan_rl_ft.config.derived.mirror import KEY
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.events.log import first_line
from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.job.mirror.capture import Capture, Source, captured, position
from torchtitan_rl_ft.job.mirror.lineage import Lineage, is_ahead
from torchtitan_rl_ft.job.mirror.manifest import (
    BLOCK_NAME,
    BLOCKS,
    WRITER,
    Ending,
    Entry,
    Manifest,
    Manifests,
    block_name,
    digest,
)
from torchtitan_rl_ft.job.mirror.recipe import Recipe
from torchtitan_rl_ft.job.mirror.store import MirrorError, MirrorRefused, Store
from torchtitan_rl_ft.journal.stored_run import StoredRun
from torchtitan_rl_ft.reports.redaction import Redactor

REMOVED_AT_ONCE = 256


class Uploader:
    """For the holder of the run folder's lock. Methods raise JournalError and OSError."""

    def __init__(self, job: Resolved, redactor: Redactor) -> None:
        self._job, self._redactor, self._store = job, redactor, Store(job.get(KEY))
        self._me = json.dumps({"host": socket.gethostname(), "job": secrets.token_hex(8)}).encode()
        self._has_claimed = False
        self._damaged: set[str] = set()
        self._entries: dict[tuple[object, ...], Entry] = {}  # of files that need no second read
        self.held: Manifest | None = None
        """What the mirror was last seen to hold."""

        self.sent_bytes = 0

    def update(
        self, ending: Ending | None = None, begins: Callable[[int], None] = lambda step: None
    ) -> None:
        """Upload the newest checkpoint, unless the mirror has it and the job goes on."""
        folder, url = self._job.run_folder, self._store.url
        own, found = Lineage.settled_in(folder), Manifests(self._store)
        held, self.held, self.sent_bytes = found.newest, None, 0
        if held is None:
            self._claim()  # which shows early whether the job may write
        if not StoredRun(folder.journal).was_used():
            return
        journal, target = position(self._job, self._damaged)
        ahead = held and is_ahead(url, held, folder, journal, target)
        self.held = held
        if held and ahead:
            raise MirrorRefused(
                f"the mirror {url} is further on than this job: it holds step {held.step} from "
                f"{held.host}. Start the job again to continue from there"
            )
        if target and held is None and not (target.base.step or (ending and target.tip)):
            return
        now = target and (target.base.token, own.rollbacks)
        has_news = ending and ending.exit_code != ExitCode.CONFIG  # a role may refuse the job
        if held and not has_news and (held.history_id, held.rollbacks) == now:
            return
        self._claim()
        stored = self._sizes([BLOCKS])
        with captured(self._job, self._redactor, self._damaged) as capture:
            begins(capture.target.base.step)
            manifest = Manifest(
                run=own.run,
                rollbacks=own.rollbacks,
                journal=journal,
                step=capture.target.base.step,
                history_id=capture.target.base.token,
                tip=capture.target.tip,
                host=socket.gethostname(),
                folder=str(folder.path),
                recipe=Recipe.of(self._job),
                ending=ending,
                files=self._send(capture, stored),
            )
        self._commit(manifest, found)

    def release(self) -> None:
        """Let a job that this one has displaced write again."""
        if self._store.read(WRITER) == self._me:
            self._store.remove([WRITER])

    def _claim(self) -> None:
        """A job displaces another writer only once, so two jobs do not take turns."""
        if not self._has_claimed or self._store.read(WRITER) is None:
            self._store.write(WRITER, self._me)
            self._has_claimed = True
        self._require_claim()

    def _require_claim(self) -> None:
        if (writer := self._store.read(WRITER)) != self._me:
            who = first_line((writer or b"it has ended").decode(errors="replace"))[:200]
            raise MirrorRefused(
                f"another job has taken over the mirror {self._store.url} ({who}): end one of the "
                "two, or give it another checkpoint.mirror"
            )

    def _sizes(self, folders: Iterable[str]) -> dict[str, int]:
        listed = ((folder, self._store.sizes(folder)) for folder in set(folders))
        return {f"{at}/{name}": size for at, sizes in listed for name, size in sizes.items()}

    def _send(self, capture: Capture, stored: dict[str, int]) -> dict[str, Entry]:
        """Send what is not `stored`."""
        entries: dict[str, Entry] = {}

        def new_blocks() -> Iterator[tuple[str, bytes]]:
            for name, source in capture.sources.items():
                is_export = name.partition("/")[0] in capture.exports
                entry = self._entries.get(source.identity)
                spans = entry.spans() if entry and not is_export else ()
                if not entry or any(stored.get(block_name(b)) != n for b, _, n in spans):
                    entry = Entry(0, [])
                    for data in self._verified(source, capture):
                        entry.size += len(data)
                        entry.blocks.append(digest(data))
                        block = block_name(entry.blocks[-1])
                        if not is_export and stored.get(block) != len(data):
                            stored[block] = len(data)
                            self.sent_bytes += len(data)
                            yield block, data
                entries[name] = entry

        self._store.write_all(new_blocks())
        # The journal's copy is new each time, but a coarse clock may not show that.
        sources = ((n, s) for n, s in capture.sources.items() if s.path.suffix != ".sqlite")
        self._entries = {source.identity: entries[name] for name, source in sources}
        for export, step in capture.exports.items():
            own = {name: e for name, e in entries.items() if name.startswith(f"{export}/")}
            content = digest(json.dumps({name: e.blocks for name, e in own.items()}).encode())
            for name, entry in own.items():
                entry.whole = f"{export}-step-{step}-{content[:8]}{name.removeprefix(export)}"
            present = self._sizes(posixpath.dirname(entry.whole) for entry in own.values())
            for name, entry in own.items():
                if present.get(entry.whole) != entry.size:
                    self._store.write_large(entry.whole, capture.sources[name].blocks())
                    self.sent_bytes += entry.size
        return entries

    def _verified(self, source: Source, capture: Capture) -> Iterator[bytes]:
        """A file that the disk has damaged must not replace a good upload."""
        sha256 = hashlib.sha256()
        for data in source.blocks():
            if source.sha256:
                sha256.update(data)
            yield data
        if not sha256.hexdigest().startswith(source.sha256):
            if Path(base := capture.target.base.path) in source.path.parents:
                self._damaged.add(base)
            raise MirrorError(f"{source.path} is damaged, so the mirror keeps its earlier upload")

    def _commit(self, manifest: Manifest, earlier: Manifests) -> None:
        url, needed = self._store.url, manifest.objects()
        stored = self._sizes(map(posixpath.dirname, needed))
        self._require_claim()
        if lost := [name for name, size in needed.items() if stored.get(name) != size]:
            raise MirrorError(f"the mirror {url} has not kept {lost[0]}")
        if Manifests(self._store).names != earlier.names:
            raise MirrorError(f"another job has written to the mirror {url} during this upload")
        earlier.add(manifest)
        self.held = manifest
        exports = {e.whole for old in earlier.intact for e in old.files.values() if e.whole}
        blocks = (name for name in stored if BLOCK_NAME.fullmatch(name.removeprefix(f"{BLOCKS}/")))
        # In this order, the next upload finds whatever a kill has left.
        for names in (exports, earlier.names, blocks):
            unused = [name for name in names if name not in needed]
            for start in range(0, len(unused), REMOVED_AT_ONCE):
                self._require_claim()
                self._store.remove(unused[start : start + REMOVED_AT_ONCE])
