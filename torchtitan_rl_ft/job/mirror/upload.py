"""One upload. A kill at any point leaves the mirror with the previous checkpoint, or this one.

1. remove what an unfinished upload of other files has left
2. send what a resume needs, and its manifest; remove the upload before it
3. send the lasting checkpoints that earlier uploads have skipped
4. send the exports, and a manifest that lists them and says how the job has ended
"""

from __future__ import annotations

import posixpath
import socket
from collections.abc import Callable, Iterable
from pathlib import Path

from msgspec.structs import replace

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config.derived.mirror import KEY
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.mirror import exports, lasting
from torchtitan_rl_ft.job.mirror.blocks import Blocks
from torchtitan_rl_ft.job.mirror.capture import Capture, Source, captured, held_open, position
from torchtitan_rl_ft.job.mirror.claim import Claim
from torchtitan_rl_ft.job.mirror.identity import Identity
from torchtitan_rl_ft.job.mirror.lineage import Lineage, is_ahead
from torchtitan_rl_ft.job.mirror.manifest import Ending, Entry, Manifest, Manifests, block_name
from torchtitan_rl_ft.job.mirror.store import MirrorError, MirrorRefused, Store
from torchtitan_rl_ft.job.rollback.target import loadable_checkpoints
from torchtitan_rl_ft.journal.protocol import CheckpointRef
from torchtitan_rl_ft.journal.reach import Reach
from torchtitan_rl_ft.journal.read_only import read_journal
from torchtitan_rl_ft.reports.redaction import Redactor

REMOVED_AT_ONCE = 256


class Uploader:
    """Brings a mirror up to date with a run folder, whose lock the caller holds.

    Methods raise JournalError and OSError.
    """

    def __init__(self, job: Resolved, redactor: Redactor, *, trains: bool = True) -> None:
        """Unless the caller `trains`, the mirror keeps its experiment."""
        self._job, self._redactor, self.store = job, redactor, Store(job.get(KEY))
        self._identity, self._trains = Identity(job, job.run_folder.latest_inputs()), trains
        self.claim = Claim(self.store, job.run_folder.path, self._identity if trains else None)
        self._blocks, self._lasting = Blocks(self.store), lasting.Lasting(self.store)
        self._unfinished = False
        self.held: Manifest | None = None
        """What the mirror was last seen to hold."""

    @property
    def sent_bytes(self) -> int:
        return self._blocks.sent_bytes

    def update(
        self,
        ending: Ending | None = None,
        begins: Callable[[int], None] = lambda step: None,
        arrived: Callable[[], None] = lambda: None,
        outdated: Callable[[], bool] = lambda: False,
    ) -> None:
        """Upload the newest checkpoint, unless the mirror has it and the job goes on.

        Args:
            ending: How the job has ended, if this is its last upload.
            begins: Called with the checkpoint's step if there is anything to send.
            arrived: Called once the mirror can be resumed from that checkpoint.
            outdated: Whether a newer checkpoint exists. Once this one has arrived, that raises
                Interrupted.
        """
        own, found = Lineage.settled_in(self._job.run_folder), Manifests(self.store)
        held, self._blocks.sent_bytes = found.newest, 0
        journal = self._journal_to_send(own, held, ending)
        self.claim.wanted = True
        if journal is None:
            if not ending:
                self.claim.renew()  # shows early whether the job may write
            return
        self._unfinished = True
        self.claim.take(held, make_room=lambda: self.store.remove(self._strays(found)))
        with captured(self._job, self._redactor, self._blocks.damaged) as capture:
            begins(capture.target.base.step)
            self._make_room(found, capture.sources.values())
            manifest = Manifest(
                run=own.run,
                rollbacks=own.rollbacks,
                journal=journal,
                step=capture.target.base.step,
                history_id=capture.target.base.token,
                tip=capture.target.tip,
                host=socket.gethostname(),
                folder=own.folder,
                writer=self.claim.job,
                experiment=(held if held and not self._trains else self._identity).experiment,
                files=self._blocks.send(capture.sources),
            )
            if held:
                exports.inherit(manifest, held)
            self._commit(manifest, found)
            arrived()
            skipped = self._settle_lasting(found)
            self._tidy(found)
            if ending and ending.exit_code == ExitCode.DONE:  # the result goes first
                self._send_exports(capture, found, None)
            for checkpoint in skipped:
                self._send_lasting(own.run, checkpoint)
                with self.store.unless(outdated):
                    self.store.check()
            with self.store.unless(outdated):
                self._send_exports(capture, found, ending)
        self._unfinished = False

    def _journal_to_send(
        self, own: Lineage, held: Manifest | None, ending: Ending | None
    ) -> str | None:
        """Decide whether an upload is due, and return the journal's id if so, or else None.

        Raises MirrorRefused if the mirror holds another run, or is further on than this job.
        """
        folder, url, self.held = self._job.run_folder, self.store.url, None
        if not StoredRun(folder.journal).was_used():
            return None
        journal, target = position(self._job, self._blocks.damaged)
        try:
            ahead = held and is_ahead(url, held, folder, journal, target)
            self.held = held
            if held and ahead:
                raise MirrorRefused(
                    f"the mirror {url} is further on than this job: it holds step {held.step} from "
                    f"{held.host}. Start the job again to continue from there"
                )
        except MirrorRefused:
            self.claim.wanted = False
            raise
        if held is None:
            return None if target and not (target.base.step or (ending and target.tip)) else journal
        has_news = ending and ending.exit_code != ExitCode.CONFIG  # a role may refuse the job
        is_held = target and (held.history_id, held.rollbacks) == (target.base.token, own.rollbacks)
        return journal if has_news or self._unfinished or not is_held else None

    def _commit(self, manifest: Manifest, found: Manifests) -> None:
        """Make an upload count, by writing its manifest while this job is still the writer."""
        self.claim.require()
        found.add(manifest)
        self.held = manifest

    # Lasting checkpoints and exports ----------------------------------------------------

    def _settle_lasting(self, found: Manifests) -> list[CheckpointRef]:
        """Decide which checkpoints last.

        Those whose blocks are in the store are kept, and those of a discarded history removed.
        Returns the ones that only the folder has, which must still be sent.
        """
        held, kept, blocks = found.intact[0], self._lasting.found, self._blocks
        with read_journal(self._job.run_folder.journal, thorough=False) as rows:
            reach = Reach(rows)

            def is_valid(c: lasting.Checkpoint) -> bool:
                is_ours = (c.run, c.history_id) == (held.run, reach.history_id(c.step))
                return is_ours and bool(c.files) and blocks.has(c.files.values())

            invalid = [name for name, each in kept.items() if not is_valid(each)]
            steps = {each.step for name, each in kept.items() if name not in invalid}
            sent = {c.step: c for c in filter(is_valid, map(lasting.Checkpoint.of, found.intact))}
            local = {c.step: c for c in loadable_checkpoints(self._job, reach, blocks.damaged)}
            wanted = lasting.chosen(self._job, reach, {*steps, *sent, *local})
            others = (old for old in found.intact if old.experiment != held.experiment)
            forks = (old.step for old in others if self._identity.differences(old.experiment))
            wanted = {*wanted, *filter(reach.keeps_position, forks)} - steps
        self._remove(invalid)
        for name in invalid:
            del kept[name]
        for step in wanted & sent.keys():
            self._lasting.add(sent[step])
        return [c for step, c in local.items() if step in wanted - sent.keys() and step < held.step]

    def _send_lasting(self, run: str, checkpoint: CheckpointRef) -> None:
        """Send an older checkpoint that no upload has had, because a newer one came first."""
        with held_open(Path(checkpoint.path)) as sources:
            files = self._blocks.send(sources)
        self.claim.require()
        self._lasting.add(lasting.Checkpoint(run, checkpoint.step, checkpoint.token, files))

    def _send_exports(self, capture: Capture, found: Manifests, ending: Ending | None) -> None:
        """Send the exports as ordinary files, list them in a manifest with the `ending`, and remove
        those that they replace."""
        held, sources, entries = found.intact[0], dict[str, Source](), dict[str, Entry]()
        for export, (step, own) in capture.exports.items():
            described = {name: self._blocks.describe(source) for name, source in own.items()}
            entries |= exports.placed(export, step, described, held)
            sources |= own
        coming = exports.wholes(entries.values())
        unused = exports.unused(held, coming)
        self._remove(unused)
        is_new = not coming.issubset(held.exported)
        held = replace(held, exported=sorted({*held.exported, *coming} - unused))
        if is_new:  # so that the next job finds what a kill leaves
            self._commit(held, found)
        records = {name: sources[name] for name, e in entries.items() if not e.whole}
        if records:
            self._blocks.send(records)
        absent = self._absent(entries)
        for name in absent:
            file = sources[name].file
            assert file is not None
            self.store.write_large(entries[name].whole, file)
            self._blocks.sent_bytes += entries[name].size
        lost = self._absent(entries) if absent else []
        if lost:
            raise MirrorError(f"the mirror {self.store.url} has not kept {lost[0]}")
        files = {name: e for name, e in held.files.items() if name in capture.sources} | entries
        if ending or files != held.files:
            held = replace(held, files=files, ending=ending)
            self._commit(held, found)
        self._remove(exports.unused(held))
        self._tidy(found)

    def _absent(self, entries: dict[str, Entry]) -> list[str]:
        """Return the files of exports that the store lacks, or has at another size."""
        folders = set(map(posixpath.dirname, exports.wholes(entries.values())))
        sizes = {f"{at}/{name}": n for at in folders for name, n in self.store.sizes(at).items()}
        return [name for name, e in entries.items() if e.whole and sizes.get(e.whole) != e.size]

    # Removal ----------------------------------------------------------------------------

    def _make_room(self, found: Manifests, coming: Iterable[Source]) -> None:
        """Remove what a killed upload has left, except the blocks that the `coming` files can
        reuse."""
        self.claim.require()
        strays = self._strays(found)
        if len(found.intact) > 1 and self._blocks.has(found.intact[0].files.values()):
            self._settle_lasting(found)
            found.remove_older()
            strays = self._unlisted(found)
        if strays:
            self._remove(strays.difference(self._blocks.begun(coming)))

    def _tidy(self, found: Manifests) -> None:
        """Remove the older manifests, and then the blocks that only they listed."""
        if len(found.names) > 1:
            self.claim.require()
            found.remove_older()
        self._remove(self._unlisted(found))

    def _strays(self, found: Manifests) -> set[str]:
        """As `_unlisted`, from a new listing of the store."""
        self._blocks.refresh()
        self._lasting.refresh()
        found.require_current()
        return self._unlisted(found)

    def _unlisted(self, found: Manifests) -> set[str]:
        """Return the blocks that no manifest and no lasting checkpoint needs."""
        lists = (*found.intact, *self._lasting.found.values())
        entries = (entry for each in lists for entry in each.files.values() if not entry.whole)
        return self._blocks.stored.keys() - {block_name(b) for e in entries for b in e.blocks}

    def _remove(self, unused: Iterable[str]) -> None:
        """Remove files in portions, and make sure before each that this job is still the writer."""
        names = sorted(unused)
        for start in range(0, len(names), REMOVED_AT_ONCE):
            self.claim.require()
            self.store.remove(names[start : start + REMOVED_AT_ONCE])
            self.store.progress.note("remove", len(names) - start)
        for name in names:
            self._blocks.stored.pop(name, None)
