"""The files of a run at one moment, as a kill would have left them, but without errors or secrets.

The job goes on meanwhile. Files are held open, so it may replace or remove them. Logs are measured
before the journal is copied, because a resume completes a log that is behind the journal, but
cannot use one that is ahead.
"""

from __future__ import annotations

import contextlib
import io
import os
from collections.abc import Collection, Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.stored_run import FILE_NAME
from torchtitan_rl_ft.config.derived.model_folder import converted_folder
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.mirror import withholding
from torchtitan_rl_ft.job.mirror.manifest import BLOCK_BYTES, CHECKPOINTS
from torchtitan_rl_ft.job.rollback.copying import files_to_copy, logs_of
from torchtitan_rl_ft.job.rollback.later_files import step_files
from torchtitan_rl_ft.job.rollback.target import Target, latest_target
from torchtitan_rl_ft.journal import backup, checkpoints
from torchtitan_rl_ft.journal.reach import Reach
from torchtitan_rl_ft.journal.read_only import read_journal
from torchtitan_rl_ft.models import hub
from torchtitan_rl_ft.reports.outline import withheld
from torchtitan_rl_ft.reports.redaction import Redactor
from torchtitan_rl_ft.reports.responses import dropped_file, kept_steps, step_file

SCRATCH = ".mirror"
JOURNAL = f"journal/{FILE_NAME}"
TEXT_BYTES = 1 << 20

_VERBATIM = ("model", "frozen_models/", "journal/", "weights/")
"""Training state, which must not change. All other JSON may quote an error or a user's text."""


@dataclass
class Source:
    """One file to upload, as it was when it was captured."""

    path: Path
    file: BinaryIO | None
    """None for those of which a long run has too many to hold open."""

    stat: os.stat_result
    redactor: Redactor | None = None
    sha256: str = ""
    """The start of the hash that the run has recorded for it."""

    optional: bool = False
    """The job may remove it before it is read, and the upload then leaves it out."""

    @property
    def identity(self) -> tuple[object, ...]:
        """Changes whenever the file is replaced or written."""
        return self.path, self.stat.st_ino, self.stat.st_size, self.stat.st_ctime_ns

    def blocks(self) -> Iterator[bytes]:
        """Yield the file's content in blocks, without error texts and secrets if it has a
        `redactor`.

        An `optional` file that is gone yields nothing.
        """
        with contextlib.ExitStack() as stack:
            try:
                file = self.file or stack.enter_context(open(self.path, "rb"))
            except FileNotFoundError:
                if self.optional:
                    return
                raise
            file.seek(0)
            if self.redactor is None:
                yield from iter(lambda: file.read(BLOCK_BYTES), b"")
                return
            waiting = b""
            for text in self._lines(file):
                if self.path.name == "events.jsonl" or self.path.parent.name == "events.recent":
                    text = withholding.in_events(text)
                else:
                    text = withholding.in_results(text)
                waiting += self.redactor.in_json(text)
                while len(waiting) >= BLOCK_BYTES:
                    yield waiting[:BLOCK_BYTES]
                    waiting = waiting[BLOCK_BYTES:]
            if waiting:
                yield waiting

    def _lines(self, file: BinaryIO) -> Iterator[bytes]:
        """Yield the file in pieces of whole lines. A log ends with the last line that was whole
        when it was measured."""
        grows = ".jsonl" in self.path.suffixes
        while text := file.read(TEXT_BYTES) + file.readline():
            over = file.tell() - self.stat.st_size
            if grows and over >= 0:
                yield text[: text.rfind(b"\n", 0, len(text) - over) + 1]
                return
            yield text


@dataclass(frozen=True)
class Capture:
    """The files of one upload, and the checkpoint and batches that they lead to."""

    target: Target
    sources: dict[str, Source]
    exports: dict[str, tuple[int, dict[str, Source]]]
    """The step and the files of each export, by its folder. They are not among the `sources`."""


def position(job: Resolved, damaged: Collection[str] = ()) -> tuple[str, Target | None]:
    """The journal's id, and what a resume would load. Raises JournalError, OSError."""
    with read_journal(job.run_folder.journal, thorough=False) as rows:
        return Reach(rows).uuid, latest_target(job, Reach(rows), damaged)


@contextlib.contextmanager
def captured(job: Resolved, redactor: Redactor, damaged: Collection[str]) -> Generator[Capture]:
    """Hold the files of a running job open as one consistent state, until the block ends.

    `damaged` are checkpoints to skip. Raises JournalError and OSError; FileNotFoundError if a file
    went before it was opened.
    """
    run, sources = job.run_folder, dict[str, Source]()
    with contextlib.ExitStack() as stack:

        def hold(path: Path, name: str = "") -> Source:
            name = name or str(path.relative_to(run.path))
            file = None if name.startswith("eval/") else stack.enter_context(path.open("rb"))
            stat = os.fstat(file.fileno()) if file else path.stat()
            is_text = ".json" in name and not name.startswith(_VERBATIM)
            sources[name] = Source(path, file, stat, redactor if is_text else None)
            return sources[name]

        logs = [*logs_of(run), run.latest_evaluation]
        for path in (file for log in logs for file in (log, *glob(log, "[!.]*")) if file.is_file()):
            if path.parent.name != "snapshots":  # pickled caches
                hold(path)
        copy = run.path / SCRATCH / FILE_NAME
        stack.callback(copy.unlink, missing_ok=True)
        with read_journal(run.journal, thorough=False) as rows:  # no batch is removed meanwhile
            target = latest_target(job, Reach(rows), damaged)
            if target is None:
                raise FileNotFoundError(f"{run.path} has no intact checkpoint")
            if target.base.path:
                sources |= stack.enter_context(held_open(Path(target.base.path)))
            for path in target.batch_files:
                hold(path).sha256 = path.stem.partition("-")[2]
            for path in target.record_files:
                hold(path)
            for path in Reach(rows).unsealed_record_files():
                with contextlib.suppress(FileNotFoundError):  # its group has just advanced
                    hold(path)
            backup.write(rows, copy)
        backup.hide_causes(copy, withheld, lambda end: withholding.in_end(end, redactor))
        hold(copy, JOURNAL)
        for name, path in files_to_copy(job, target, CHECKPOINTS).items():
            is_held = path in logs or path.parent in logs or str(name) in sources
            if not (
                is_held or str(name).startswith((JOURNAL, "export")) or _is_made_again(job, path)
            ):
                hold(path, str(name))
        sources |= _responses(run, target.tip, redactor)
        exports = {
            f.path.name: (f.step, _open_all(f.path, f.path.name, stack))
            for f in step_files(job, sealed=0)
            if f.kind.startswith("export")
        }
        config = sources[run.resolved_config.name]
        config.file = io.BytesIO(withholding.in_config(run.resolved_config, redactor))
        config.redactor = None
        yield Capture(target, sources, exports)


@contextlib.contextmanager
def held_open(checkpoint: Path) -> Generator[dict[str, Source]]:
    """Open the files of a checkpoint, each with the hash that its marker records. Raises
    OSError."""
    with checkpoints.reading(checkpoint), contextlib.ExitStack() as stack:
        folder = f"{CHECKPOINTS}/{checkpoint.name}"
        sources = _open_all(checkpoint, folder, stack)
        for name, mark in checkpoints.read_marker(checkpoint).files.items():
            sources[f"{folder}/{name}"].sha256 = mark.sha256
        yield sources


def _responses(run: RunFolder, tip: int, redactor: Redactor) -> dict[str, Source]:
    """Return the response files of the steps that the journal's copy has. They are optional,
    because a long run removes some after each step."""
    steps = (step_file(run, step) for step in kept_steps(run) if step <= tip)
    found = {}
    for path in (*steps, dropped_file(run)):
        with contextlib.suppress(FileNotFoundError):
            source = Source(path, None, path.stat(), redactor, optional=True)
            found[f"{run.responses.name}/{path.name}"] = source
    return found


def _open_all(folder: Path, name: str, stack: contextlib.ExitStack) -> dict[str, Source]:
    """Open a folder's files, by their names below `name`. Raises FileNotFoundError if the job
    replaces the folder meanwhile."""
    paths = filter(Path.is_file, glob(folder, "**/*"))
    opened = {path: stack.enter_context(path.open("rb")) for path in paths}
    if not all(files.is_at(file.fileno(), path) for path, file in opened.items()):
        raise FileNotFoundError(f"{folder} was replaced while it was opened")
    return {
        f"{name}/{path.relative_to(folder)}": Source(path, file, os.fstat(file.fileno()))
        for path, file in opened.items()
    }


def _is_made_again(job: Resolved, path: Path) -> bool:
    """Whether a file needs no upload, because the next job downloads the recorded commit of the
    initial model, and converts it again."""
    if job.sections.data.chat_template and path.is_relative_to(converted_folder(job)):
        return True  # it links to the model's weights
    model = job.run_folder.model
    is_weights = path.is_relative_to(model) and path.suffix == ".safetensors"
    is_derived = is_weights or path.is_relative_to(converted_folder(job))
    return is_derived and (model / hub.RECORD_FILE).exists()
