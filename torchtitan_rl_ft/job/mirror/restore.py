"""Decides whether a starting job continues from its mirror, and downloads the run.

A folder holds a run only if it has a journal. The old journal therefore leaves first and the new
one comes last, so that the next start repeats a download that was killed.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import sys
import time
from dataclasses import replace
from pathlib import Path

import msgspec

from torchtitan_rl_ft import files
from torchtitan_rl_ft.config.derived import homes, start_state
from torchtitan_rl_ft.config.derived.mirror import KEY
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.markers import COMMAND
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.job import setup
from torchtitan_rl_ft.job.mirror.capture import SCRATCH, position
from torchtitan_rl_ft.job.mirror.lineage import Lineage, another_run, is_ahead
from torchtitan_rl_ft.job.mirror.manifest import (
    CHECKPOINTS,
    Entry,
    Manifest,
    Manifests,
    block_name,
    damaged,
    digest,
)
from torchtitan_rl_ft.job.mirror.recipe import Recipe
from torchtitan_rl_ft.job.mirror.store import MirrorError, MirrorRefused, Store
from torchtitan_rl_ft.job.rollback import applying
from torchtitan_rl_ft.job.rollback.copying import logs_of
from torchtitan_rl_ft.job.rollback.later_files import step_files
from torchtitan_rl_ft.journal.checkpoints import finder
from torchtitan_rl_ft.journal.errors import JournalError
from torchtitan_rl_ft.journal.stored_run import StoredRun
from torchtitan_rl_ft.plugins.call_log import plugins_folder
from torchtitan_rl_ft.reports.liveness import SUPERVISOR
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.serving.policy.versions import VersionStore
from torchtitan_rl_ft.session_folder import SessionUnreadable

REPORT_EVERY_S = 30.0


def continues_from(job: Resolved, held: Manifest) -> bool:
    """Whether the job must download `held`. Writes nothing. Raises ConfigError, OSError."""
    run, url = job.run_folder, job.get(KEY)
    try:
        if StoredRun(run.journal).was_used():
            journal, target = position(job)
            if not is_ahead(url, held, run, journal, target):
                return False
        elif run.resolved_config.exists() and start_state.holds_run(job) and not _is_of(run, held):
            raise another_run(url, held, run)
    except MirrorRefused as e:
        raise ConfigError(str(e)) from None
    except JournalError as e:
        raise ConfigError(f"{e}. An empty job.dump_folder continues from the mirror") from e
    if not job.sections.recovery.auto_continue_train:
        raise ConfigError(
            f"the mirror {url} holds a run at step {held.step}: to continue it, change "
            f"{job.where('recovery.auto_continue_train')}, or else name another {KEY}"
        )
    if (first := RunFolder(held.folder)).path == run.path:
        return True
    if not _is_of(run, held) and (keys := held.recipe.differences(Recipe.of(job))):
        raise ConfigError(
            f"the mirror {url} holds another run ({held.folder} on {held.host}, at step "
            f"{held.step}), which differs in {', '.join(keys)}: name another {KEY}. To continue "
            "that run with these changes, use its job.dump_folder, or first resume it unchanged"
        )
    if _is_of(first, held):
        try:
            setup.require_unlocked(first)
        except ConfigError:
            raise ConfigError(
                f"the mirror {url} belongs to the job that is running in {first.path}: end that "
                f"job, or name another {KEY}"
            ) from None
    return True


def _is_of(folder: RunFolder, held: Manifest) -> bool:
    own = Lineage.of(folder) if os.access(folder.path, os.W_OK) else None
    return own is not None and own.run == held.run


def restore(job: Resolved) -> None:
    """Download the newest whole upload. The caller holds the run folder's lock. Raises ConfigError,
    OSError."""
    store = Store(job.get(KEY))
    try:
        found = Manifests(store)
        for held in found.intact:
            if not continues_from(job, held):
                return
            _say(f"downloading step {held.step} ({held.size / 1e6:,.1f} MB) from {store.url}")
            download = _Download(job, held)
            if (problem := download.fetch(store)) is None:
                download.adapt()
                return download.install()
            found.damage.append(problem)
            _say(f"warning: {problem}")
        if not found.names or Manifests(store).names != found.names:
            raise MirrorError(f"another job has changed the mirror {store.url}: start again")
        raise damaged(store, found.damage)
    except (MirrorRefused, JournalError, SessionUnreadable) as e:
        raise ConfigError(str(e)) from e


class _Download:
    def __init__(self, job: Resolved, held: Manifest) -> None:
        self._job, self._held, self._run = job, held, job.run_folder
        self._checkpoints = self._run.path / job.get(homes.CHECKPOINTS)
        self._new = RunFolder(self._run.path / SCRATCH / "download")
        self._new_checkpoints = self._checkpoints / SCRATCH / CHECKPOINTS  # on the same disk

    def fetch(self, store: Store) -> str | None:
        """Get the blocks that no earlier attempt has got. Describes the first damaged one."""
        entries = {self._path(name): entry for name, entry in self._held.files.items()}
        wanted = {each for path in entries for each in (path, *path.parents)}
        present = [*self._new.path.rglob("*"), *self._new_checkpoints.rglob("*")]
        for path in sorted(set(present) - wanted, reverse=True):
            path.rmdir() if path.is_dir() else path.unlink()
        lacking = [(p, e, *span) for p, e in entries.items() for span in _lacking(p, e)]
        arriving = store.read_all(
            (entry.whole, start, start + length) if entry.whole else (block_name(block), None, None)
            for _, entry, block, start, length in lacking
        )
        told_s = time.monotonic()
        for number, data in enumerate(arriving):
            path, entry, block, start, _ = lacking[number]
            if data is None or digest(data) != block:
                name, state = entry.whole or block_name(block), "damaged" if data else "missing"
                if not entry.whole:
                    return f"{name} of step {self._held.step} is {state}"
                # Its user may have moved an export away, and training does not need it.
                export, listed = name.partition("/")[0] + "/", self._held.files.items()
                _say(f"warning: {name} is {state}, so the run continues without that export")
                self._held.files = {n: e for n, e in listed if not e.whole.startswith(export)}
                return self.fetch(store)
            with open(path, "r+b") as file:
                file.seek(start)
                file.write(data)
            if time.monotonic() - told_s > REPORT_EVERY_S:
                told_s = time.monotonic()
                _say(f"downloaded {number / len(lacking):.0%}")
        return None

    def _path(self, name: str) -> Path:
        first, _, rest = name.partition("/")
        return self._new_checkpoints / rest if first == CHECKPOINTS else self._new.path / name

    def adapt(self) -> None:
        """Make the files refer to this folder, and to nothing that has stayed behind."""
        job, new, held = self._job, self._new, self._held
        VersionStore(new.weights).forget(lambda numbered: True)
        with applying.open_journal(new) as journal:
            journal.free_through(held.step)
            journal.move_checkpoints(lambda path: str(self._checkpoints / Path(path).name))
        stored = json.loads(new.resolved_config.read_bytes())
        stored["homes"] = msgspec.to_builtins([homes.Home.of(job)])
        for key in map(
            load_schema().find, [homes.CHECKPOINTS, KEY, *load_schema().marked(COMMAND)]
        ):
            stored["values"][key.section][key.name] = job.get(key.path)
        files.write_atomic(new.resolved_config, json.dumps(stored, indent=1).encode())
        if held.ending and (event := applying.after_last_event(new, SUPERVISOR, Kind.RUN, "end")):
            data = {"exit_code": held.ending.exit_code}
            applying.append_event(new, replace(event, cause=held.ending.cause, data=data))
        for path in itertools.chain(new.path.rglob("*"), self._new_checkpoints.rglob("*")):
            files.fsync_dir(path)

    def install(self) -> None:
        run, new = self._run, self._new
        if session := applying.kept_session(self._job):
            session.discard()
        arrived = [path for path in new.path.iterdir() if path != new.journal]
        self._set_aside([run.path / path.name for path in arrived])
        Lineage(self._held.run, "", self._held.rollbacks).write(run)
        for path in arrived:
            path.rename(run.path / path.name)
        for path in list(self._new_checkpoints.glob("step-*")):
            shutil.rmtree(self._checkpoints / path.name, ignore_errors=True)  # of the same version
            path.rename(self._checkpoints / path.name)
            files.fsync_dir(self._checkpoints)
        files.fsync_dir(run.path)
        new.journal.rename(run.journal)
        files.fsync_dir(run.path)
        for folder in (run.path, self._checkpoints):
            shutil.rmtree(folder / SCRATCH, ignore_errors=True)

    def _set_aside(self, in_the_way: list[Path]) -> None:
        """An outdated folder may have the only copy of something, so nothing is deleted."""
        run = self._run
        outdated = [
            *(run.journal, *in_the_way, *logs_of(run), plugins_folder(run)),
            *(run.latest_evaluation, run.evaluation(0).parent),
            *(f.path for f in step_files(self._job, sealed=0) if f.kind.startswith("export")),
        ]
        later = [Path(c.path) for c in finder(self._checkpoints)() if c.step > self._held.step]
        if not (later or any(map(os.path.lexists, outdated))):
            return
        names = (run.path / f"replaced-{number}" for number in itertools.count(1))
        (aside := next(path for path in names if not os.path.lexists(path))).mkdir()
        for path in outdated:
            with contextlib.suppress(FileNotFoundError):
                path.rename(aside / path.name)
        for path in later:  # they may be on another disk
            os.renames(path, self._checkpoints / aside.name / path.name)
        places = f"{aside} and {self._checkpoints / aside.name}" if later else aside
        _say(f"warning: the files that the mirror's run replaces are now in {places}")


def _lacking(path: Path, entry: Entry) -> list[tuple[str, int, int]]:
    """Create the file, and return the spans that it does not have yet."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "a+b") as file:
        file.truncate(min(file.tell(), entry.size))
        fd = file.fileno()
        return [(b, at, n) for b, at, n in entry.spans() if digest(os.pread(fd, n, at)) != b]


def _say(line: str) -> None:
    print(f"torchtitan: {line}", file=sys.stderr, flush=True)
