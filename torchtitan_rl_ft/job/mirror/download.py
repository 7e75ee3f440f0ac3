"""Turns an upload into a run folder. The mirror is only read.

A folder holds a run only if it has a journal. The old journal therefore leaves first and the new
one comes last, so that the next start repeats a download that was killed.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.session_folder import SessionUnreadable
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.stored_run import FILE_NAME
from torchtitan_rl_ft.config.derived import homes
from torchtitan_rl_ft.config.derived.mirror import HIDDEN, KEY
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.markers import COMMAND
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.config.stored import as_stored
from torchtitan_rl_ft.job.experiment import Change
from torchtitan_rl_ft.job.mirror import exports, lasting
from torchtitan_rl_ft.job.mirror.capture import SCRATCH
from torchtitan_rl_ft.job.mirror.identity import Identity
from torchtitan_rl_ft.job.mirror.lineage import Lineage
from torchtitan_rl_ft.job.mirror.manifest import (
    CHECKPOINTS,
    Changed,
    Entry,
    Manifest,
    Manifests,
    Rollback,
    block_name,
    damaged,
    digest,
)
from torchtitan_rl_ft.job.mirror.store import MirrorRefused, Store
from torchtitan_rl_ft.job.rollback import applying
from torchtitan_rl_ft.job.rollback.copying import logs_of, self_contained
from torchtitan_rl_ft.job.rollback.later_files import step_files
from torchtitan_rl_ft.job.rollback.target import spans
from torchtitan_rl_ft.job.upgrade.folder import upgrade
from torchtitan_rl_ft.journal import backup
from torchtitan_rl_ft.journal.checkpoints import finder, mark_downloaded
from torchtitan_rl_ft.journal.errors import JournalError
from torchtitan_rl_ft.journal.protocol import CheckpointRef
from torchtitan_rl_ft.reports.liveness import SUPERVISOR
from torchtitan_rl_ft.rollout.episode_end import abandoning
from torchtitan_rl_ft.serving.policy.versions import VersionStore

REPORT_EVERY_S = 30.0
ATTEMPTS = 5
"""A running job may replace the upload that is being read."""

_RESULTS = (
    *("export", "eval", "events", "metrics", "transcripts", "responses/"),
    *("plugins/", "memory/", "nodes"),
)
"""The names of the files that training does not need start with these."""

_CODE = re.compile(r"^(inputs|working_dir|snapshots|plugins/steps)(/|$)|\.(pyc?|so)$")
"""Files that a job would import or unpickle. They are never downloaded."""


class Lost(MirrorRefused):
    """The mirror lacks a part of the file `name`."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(problem)
        self.name = name


def newest_whole(store: Store, download: Callable[[Manifest], None]) -> None:
    """Try `download` on each upload, newest first. Raises ConfigError, OSError."""
    try:
        for _ in range(ATTEMPTS - 1):
            with contextlib.suppress(Changed):
                return _try_each(store, download)
        return _try_each(store, download)
    except (MirrorRefused, JournalError, SessionUnreadable) as e:
        raise ConfigError(str(e)) from e


def _try_each(store: Store, download: Callable[[Manifest], None]) -> None:
    """Go through the uploads once, and fall back to an older one if a part is lost. Raises Changed
    if a job writes meanwhile."""
    found, older = Manifests(store), {}
    if not found.intact:
        raise ConfigError(
            f"the mirror {store.url} holds no run: name the {KEY} of a job that has saved"
        )
    for held in found.intact:
        if found.damage:
            say(f"warning: {found.damage[-1]}")
        try:
            return download(held)
        except Lost as e:
            found.require_current()
            found.damage.append(str(e))
            if e.name in lasting.Checkpoint.of(held).files:
                older = lasting.before(store, held)
    raise damaged(store, found.damage, spans(older))


def fetch_checkpoint(store: Store, checkpoint: lasting.Checkpoint, folder: Path) -> None:
    """Download a lasting checkpoint, and add it to those in `folder`. Raises OSError."""
    _announce(store, checkpoint.step, checkpoint.files.values())
    for lost in _fetch(store, checkpoint.files, (folder / SCRATCH).joinpath):
        raise lost
    new = folder / SCRATCH / CHECKPOINTS / checkpoint.folder
    for path in (*glob(new, "**/*"), new):
        files.fsync_dir(path)
    mark_downloaded(folder)
    shutil.rmtree(folder / new.name, ignore_errors=True)  # of the same version
    new.rename(folder / new.name)
    files.fsync_dir(folder)
    shutil.rmtree(folder / SCRATCH)


def staging_folder(run: RunFolder) -> RunFolder:
    """Return where a download is assembled before it takes the run's place."""
    return RunFolder(run.path / SCRATCH / "download")


class Download:
    """Downloads one upload into a run folder, whose lock the caller holds.

    The files are fetched into a staging folder, adapted there, and only then moved into place.
    Methods raise JournalError and OSError.
    """

    def __init__(
        self, store: Store, held: Manifest, job: Resolved, back: lasting.Checkpoint | None = None
    ) -> None:
        """With `back`, the run gets that checkpoint instead, and is rolled back to it."""
        self._store, self._job, self._held, self._run = store, job, held, job.run_folder
        self._back, self._lineage = back, Lineage(held.run, "", list(held.rollbacks))
        self._checkpoints = self._run.path / job.get(homes.CHECKPOINTS)
        self._new = staging_folder(self._run)
        self._new_checkpoints = self._checkpoints / SCRATCH / CHECKPOINTS  # on the same disk

    @classmethod
    def without_job(
        cls, store: Store, held: Manifest, run: RunFolder, back: lasting.Checkpoint | None
    ) -> Download:
        """Prepare `torchtitan download`, which has no job and takes the configuration of the run's
        last one. Also raises ConfigError."""
        new, name = staging_folder(run), run.resolved_config.name
        for lost in _fetch(store, {name: held.files[name]}, new.path.joinpath):
            raise lost
        job = Resolved.read(new.path, only_to_look=True)
        mirror = "" if back else store.url  # a run that goes back must not replace the mirror's
        for key, value in {"job.dump_folder": str(run.path), KEY: mirror}.items():
            job = job.with_choice(key, value, "torchtitan download")
        return cls(store, held, self_contained(job), back)

    def run(self, *, lasts: bool = False) -> None:
        """Fetch, adapt and install the run. If the checkpoint `lasts`, the run can return to it
        later."""
        entries = self._held.files
        back = self._back
        if back:
            steps = ((n, exports.step_of(e.whole)) for n, e in entries.items() if e.whole)
            later = {CHECKPOINTS, *(exports.top(name) for name, step in steps if step > back.step)}
            entries = {n: e for n, e in entries.items() if exports.top(n) not in later} | back.files
        entries = {name: entry for name, entry in entries.items() if not _CODE.search(name)}
        _announce(self._store, (back or self._held).step, entries.values())
        self._fetch(entries)
        self._adapt(lasts)
        self._install()
        upgrade(self._run)
        if lasts:
            say(f"this job changes the run, so the checkpoint of step {self._held.step} stays")

    def _fetch(self, entries: dict[str, Entry]) -> None:
        """Get the files into the staging folder. A lost result costs a warning, and any other loss
        raises Lost."""
        self._keep_only(entries)
        losses = _fetch(self._store, entries, self._path)
        if losses:
            if self._held not in Manifests(self._store).intact:
                raise Changed(self._store.url)
            if not losses[-1].name.startswith(_RESULTS):
                raise losses[-1]
        for lost in losses:
            if lost.name in entries:
                what, useless = _lost_with(lost.name)
                say(f"warning: {lost}, so the run continues without {what}")
                entries = {n: e for n, e in entries.items() if not f"{n}/".startswith(useless)}
        self._keep_only(entries)

    def _keep_only(self, names: Iterable[str]) -> None:
        """Remove all other staged files, such as those that a killed download of another upload has
        left."""
        wanted = {each for path in map(self._path, names) for each in (path, *path.parents)}
        present = [*glob(self._new.path, "**/*"), *glob(self._new_checkpoints, "**/*")]
        for path in sorted(set(present) - wanted, reverse=True):
            if path.is_dir():
                path.rmdir()
            else:
                path.unlink()

    def _path(self, name: str) -> Path:
        """Return where a file of the manifest is staged."""
        first, _, rest = name.partition("/")
        return self._new_checkpoints / rest if first == CHECKPOINTS else self._new.path / name

    def _adapt(self, lasts: bool) -> None:
        """Make the files refer to this folder, and to nothing that has stayed behind."""
        job, new, held = self._job, self._new, self._held
        stored = as_stored(new.resolved_config)  # it refuses a newer format
        VersionStore(new.weights).forget(lambda numbered: True)
        event = applying.after_last_event(new, SUPERVISOR, Kind.RUN, "end") if held.ending else None
        if held.ending and event:
            data = {"exit_code": held.ending.exit_code}
            applying.append_event(new, replace(event, cause=held.ending.cause, data=data))
        kept = list(lasting.before(self._store, held))
        if lasts:
            kept.append(held.step)
        with applying.open_journal(new) as journal:
            for step in kept:
                journal.keep_position(step)
            back = self._back
            if back:
                if not journal.on_chain(CheckpointRef(back.step, back.history_id, "").version):
                    raise MirrorRefused(f"the run has discarded its checkpoint of step {back.step}")
                intent = applying.Intent(back.step, back.step, held.tip, 0, time.time())
                applying.apply(
                    job.with_choice("job.dump_folder", str(new.path), ""), journal, intent
                )
                self._lineage.rollbacks.append(Rollback(intent.wall_s, held.tip))
            journal.free_through((back or held).step)
            journal.move_checkpoints(lambda path: str(self._checkpoints / Path(path).name))
        backup.drop_pickles(new.journal / FILE_NAME, abandoning)
        home = homes.Home.of(job)
        stored["homes"] = msgspec.to_builtins([home])
        own = ["job.dump_folder", *home.outputs, homes.SESSION, KEY, *load_schema().marked(COMMAND)]
        for key in map(load_schema().find, [*own, *self._known_secrets(stored["values"])]):
            stored["values"][key.section][key.name] = job.get(key.path)
        files.write_atomic(new.resolved_config, json.dumps(stored, indent=1).encode())
        for path in itertools.chain(glob(new.path, "**/*"), glob(self._new_checkpoints, "**/*")):
            files.fsync_dir(path)

    def _known_secrets(self, values: dict[str, dict[str, Any]]) -> list[str]:
        """The keys in which the mirror has hidden a secret, unless the job has changed them."""
        hidden = [
            key.path
            for key in load_schema().all_keys()
            if HIDDEN in str(values.get(key.section, {}).get(key.name))
            and HIDDEN not in str(self._job.get(key.path))
        ]
        changes = Identity(self._job).changes(self._held.experiment) if hidden else []
        return [path for path in hidden if Change(path) not in changes]

    def _install(self) -> None:
        """Move the staged files into the run folder. The journal comes last, and makes it a run."""
        run, new = self._run, self._new
        session = applying.kept_session(self._job)
        if session:
            session.discard()
        for index in glob(new.path, "*/**/*.metadata"):  # a checkpoint under another name
            mark_downloaded(index.parents[1])
        arrived = [path for path in new.path.iterdir() if path != new.journal]
        self._set_aside([run.path / path.name for path in arrived])
        self._lineage.write(run)
        for path in arrived:
            path.rename(run.path / path.name)
        mark_downloaded(self._checkpoints)
        for path in glob(self._new_checkpoints, "step-*"):
            shutil.rmtree(self._checkpoints / path.name, ignore_errors=True)  # of the same version
            path.rename(self._checkpoints / path.name)
            files.fsync_dir(self._checkpoints)
        files.fsync_dir(run.path)
        new.journal.rename(run.journal)
        files.fsync_dir(run.path)
        for folder in (run.path, self._checkpoints):
            shutil.rmtree(folder / SCRATCH, ignore_errors=True)

    def _set_aside(self, in_the_way: list[Path]) -> None:
        """Move the folder's outdated run into `replaced-N`. It may have the only copy of something,
        so nothing is deleted."""
        run = self._run
        outdated = [
            *(run.journal, *in_the_way, *logs_of(run), run.plugins),
            *(run.responses, run.latest_evaluation, run.evaluation(0).parent),
            *(f.path for f in step_files(self._job, sealed=0) if f.kind.startswith("export")),
        ]
        later = [Path(c.path) for c in finder(self._checkpoints)() if c.step > self._held.step]
        if not (later or any(map(os.path.lexists, outdated))):
            return
        names = (run.path / f"replaced-{number}" for number in itertools.count(1))
        aside = next(path for path in names if not os.path.lexists(path))
        aside.mkdir()
        for path in outdated:
            with contextlib.suppress(FileNotFoundError):
                path.rename(aside / path.name)
        for path in later:  # they may be on another disk
            os.renames(path, self._checkpoints / aside.name / path.name)
        places = f"{aside} and {self._checkpoints / aside.name}" if later else aside
        say(f"warning: the files that the mirror's run replaces are now in {places}")


def _lost_with(name: str) -> tuple[str, tuple[str, ...]]:
    """A description and the paths of what is useless without this file."""
    if name.startswith("export"):
        return "that export", (f"{exports.top(name)}/",)
    if name.startswith("events"):
        return "those events", (f"{name}/", "events.recent/")
    return "that file", (f"{name}/",)


def _fetch(store: Store, entries: dict[str, Entry], path_of: Callable[[str], Path]) -> list[Lost]:
    """Get the blocks that no earlier attempt has got. Stops at a loss that prevents training."""
    lacking = [(n, e, *span) for n, e in entries.items() for span in _lacking(path_of(n), e)]
    arriving = store.read_all(
        (entry.whole, start, start + length) if entry.whole else (block_name(block), None, None)
        for _, entry, block, start, length in lacking
    )
    losses, told_s = [], time.monotonic()
    for number, data in enumerate(arriving):
        name, entry, block, start, _ = lacking[number]
        if data is None or digest(data) != block:
            where = entry.whole or f"{block_name(block)} of {name}"
            losses.append(Lost(name, f"{where} is {'damaged' if data else 'missing'}"))
            if name.startswith(_RESULTS):
                continue
            break
        with open(path_of(name), "r+b") as file:
            file.seek(start)
            file.write(data)
        if time.monotonic() - told_s > REPORT_EVERY_S:
            told_s = time.monotonic()
            say(f"downloaded {number / len(lacking):.0%}")
    return losses


def _announce(store: Store, step: int, entries: Iterable[Entry]) -> None:
    size = sum(entry.size for entry in entries)
    say(f"downloading step {step} ({size / 1e6:,.1f} MB) from {store.url}")


def _lacking(path: Path, entry: Entry) -> list[tuple[str, int, int]]:
    """Create the file, and return the spans that it does not have yet."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "a+b") as file:
        file.truncate(min(file.tell(), entry.size))
        fd = file.fileno()
        return [(b, at, n) for b, at, n in entry.spans() if digest(os.pread(fd, n, at)) != b]
