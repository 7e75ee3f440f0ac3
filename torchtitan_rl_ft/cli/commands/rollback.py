"""`torchtitan rollback`: says what going back to a step discards, and does it."""

from __future__ import annotations

import contextlib
import os
import shlex
import sys
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import open_files
from torchtitan_rl_ft.base.host.unread_output import ignore_broken_pipe
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.session_folder import SessionUnreadable
from torchtitan_rl_ft.base.storage.errors import storage_failure
from torchtitan_rl_ft.config.derived.debug_mode import journaling
from torchtitan_rl_ft.config.derived.homes import CHECKPOINTS
from torchtitan_rl_ft.config.derived.mirror import mirror_of
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.mirror.claim import Writer
from torchtitan_rl_ft.job.mirror.lasting import Lasting
from torchtitan_rl_ft.job.mirror.lineage import Lineage
from torchtitan_rl_ft.job.mirror.manifest import Manifests
from torchtitan_rl_ft.job.mirror.store import MirrorError, MirrorRefused, Store
from torchtitan_rl_ft.job.rollback import applying, copying
from torchtitan_rl_ft.job.rollback.later_files import hidden_exports, step_files
from torchtitan_rl_ft.job.rollback.target import Target, find_target, spans
from torchtitan_rl_ft.job.upgrade.folder import upgrade
from torchtitan_rl_ft.journal.errors import JournalError, JournalWriteError
from torchtitan_rl_ft.journal.protocol import CheckpointRef
from torchtitan_rl_ft.reports.redaction import Redactor
from torchtitan_rl_ft.rollout import stages
from torchtitan_rl_ft.serving.policy.versions import VersionsCorrupt

_LEAVES_STAGE = (
    "stage {} began after step {}. Resume with the earlier stage's job to go on with its data; the "
    "last job's data begins a new stage at the checkpoint"
)


def main(folder: RunFolder, step: int, into: RunFolder | None, *, dry_run: bool, yes: bool) -> int:
    """Raises ConfigError, and SystemExit if the storage fails."""
    in_place, exit_code = into is None and not dry_run, ExitCode.DONE
    with _errors(folder):
        stored, job = _stored(folder), _job_in(folder)
        if into is not None:
            copying.require_unused(job, into)
        with applying.stopped(folder, to_write=in_place):
            if folder.rollback.exists():
                raise ConfigError(f"another rollback of {folder.path} was interrupted: try again")
            if _stored(folder) != stored:  # a job ran before we had the lock
                job = _job_in(folder)
            target, fetch = _find(job, step)
            _show(_plan(job, target, into))
            stage = stages.stage_of(folder)
            leaves_stage = bool(stage.earlier) and step <= stage.after_step
            if leaves_stage:
                _show([("stage", _LEAVES_STAGE.format(stage.number, stage.after_step))])
            if fetch:
                _show([("downloads", f"the checkpoint of step {target.base.step} from the mirror")])
            if dry_run:
                _show([("dry run", "nothing was changed")])
                return ExitCode.DONE
            if into is not None:
                copying.copy_into(job, target, into, fetch)
            elif yes or _confirmed():
                _require_no_writer(job)
                upgrade(folder)
                if fetch:
                    fetch(Path(target.base.path).parent)
                applying.roll_back(job, target)
                exit_code = _update_mirror(job)
            else:
                _show([("cancelled", "nothing was changed")])
                return ExitCode.INTERRUPTED
    run = str((into or folder).path)
    command = ["torchtitan", "run", "--run-folder", run]
    if leaves_stage:
        command.append("--recovery.allow_changes")
    if not job.sections.recovery.auto_continue_train:
        command.append("--recovery.auto_continue_train")
    if job.sections.recovery.exit_on_missing_checkpoint and not target.base.path:
        command.append("--recovery.no-exit_on_missing_checkpoint")
    _show([("done", f"{run} is at step {step}"), ("continue", shlex.join(command))])
    return exit_code


def _find(job: Resolved, step: int) -> tuple[Target, Callable[[Path], None] | None]:
    """The target and, if only the mirror has its checkpoint, what downloads that into a folder."""
    try:
        return find_target(job, step), None
    except ConfigError as e:
        if not (mirror_of(job) and (own := Lineage.of(job.run_folder))):
            raise
        try:
            lasting = Lasting(store := Store(mirror_of(job)))
            lasting.refresh()
        except (MirrorError, ConfigError) as why:
            raise ConfigError(f"{e}. The mirror may have more, but {why}") from None
    from torchtitan_rl_ft.job.mirror.download import fetch_checkpoint  # slow to import

    folder = job.run_folder.path / job.get(CHECKPOINTS)
    ours = (each for each in lasting.found.values() if each.run == own.run)
    kept = {CheckpointRef(c.step, c.history_id, str(folder / c.folder)): c for c in ours}
    target = find_target(job, step, kept)
    return target, partial(fetch_checkpoint, store, kept[target.base])


def _require_no_writer(job: Resolved) -> None:
    """The folder may be a download of a run that goes on elsewhere."""
    if not (mirror_of(job) and Lineage.of(job.run_folder)):
        return
    try:
        writer = Writer.of(store := Store(mirror_of(job)))
        if not writer or writer.has_ended(Manifests(store).newest) or not writer.renews(store):
            return
    except (MirrorError, ConfigError):  # `_update_mirror` reports it
        return
    raise ConfigError(
        f"the mirror {store.url} belongs to the job that is running in {writer}: end that job, or "
        "leave the mirror as it is with --into"
    )


def _update_mirror(job: Resolved) -> ExitCode:
    folder = job.run_folder
    if not (mirror_of(job) and Lineage.of(folder)):
        return ExitCode.DONE
    from torchtitan_rl_ft.job.mirror.upload import Uploader  # slow to import

    open_files.raise_limit()
    try:
        uploader = Uploader(job, Redactor(), trains=False)
        with uploader.claim.kept():
            uploader.update()
    except (OSError, ConfigError, JournalError) as e:
        lasts = isinstance(e, MirrorRefused | ConfigError)
        remedy = "" if lasts else ": repeat this command, or start the job in this folder"
        print(
            f"torchtitan: error: {e}. The folder is rolled back, but an empty machine may still "
            f"continue the discarded steps{remedy}",
            file=sys.stderr,
        )
        return ExitCode.FAILED if lasts else ExitCode.REQUEUE
    event = applying.after_last_event(folder, ev.ROLLBACK, Kind.MIRROR, "hold")
    if event:
        step = uploader.held.step if uploader.held else None
        applying.append_event(folder, replace(event, step=step, data={}))
    return ExitCode.DONE


def finish_interrupted(folder: RunFolder) -> None:
    """Raises like `main`."""
    with _errors(folder):
        step = applying.finish_interrupted(folder)
        if step is not None:
            print(f"torchtitan: finished an interrupted rollback to step {step}", file=sys.stderr)


def _stored(folder: RunFolder) -> bytes | None:
    """The bytes of the run's configuration. Comparing them is faster than reading it again."""
    try:
        return folder.resolved_config.read_bytes()
    except OSError:  # `_job_in` reports it
        return None


def _job_in(folder: RunFolder) -> Resolved:
    if not folder.resolved_config.is_file():
        raise ConfigError(f"{folder.path} is not a run folder: name the job's job.dump_folder")
    job = Resolved.read(folder.path)
    if not journaling(job.sections.rollout):
        raise ConfigError(
            f"the last job in {folder.path} kept no journal, so its data position is unknown: "
            "start a new run with checkpoint.initial_load_path set to one of its checkpoints"
        )
    return job


def _plan(job: Resolved, target: Target, into: RunFolder | None) -> Iterator[tuple[str, str]]:
    step, base = target.step, target.base
    yield "run", f"{job.run_folder.path}, at step {target.tip}"
    yield "back to", f"step {step}, from {base.path or 'the initial model'}"
    if base.step < step:
        yield "", f"the next job first trains {_steps(range(base.step + 1, step + 1))} again"
    yield from (("skipped", why) for why in target.skipped)
    if base.path and not job.sections.recovery.save_optimizer:
        yield "", "the optimizer starts anew, because recovery.save_optimizer = false"
    by_kind: dict[str, list[int]] = defaultdict(list)
    by_kind["training and metrics"] += range(step + 1, target.tip + 1)
    samples = "samples and transcripts" if job.run_folder.transcripts.exists() else "samples"
    by_kind[samples] += range(step + 1, target.sealed + 1)
    for file in (*step_files(job, target.sealed), *hidden_exports(job.run_folder)):
        if file.step > step:
            by_kind[file.kind].append(file.step)
    lost = [f"{kind} of {_steps(steps)}" for kind, steps in by_kind.items() if steps]
    if target.unsealed_groups:
        lost.append(f"any {samples} of {target.unsealed_groups} unsealed prompt groups")
    if into is None and (session := applying.kept_session(job)):
        lost.append(f"serving session {session.folder.id}")
    for i, text in enumerate(lost or ["nothing"]):
        yield "" if i else "leaves out" if into else "discards", text
    url = mirror_of(job)
    if url:
        own = into is None and Lineage.of(job.run_folder)
        yield "mirror", f"{url} {'goes back too' if own else 'stays with the original run'}"
    if into is not None:
        size = sum(file.stat().st_size for file in copying.files_to_copy(job, target).values())
        yield "copies", f"{size / 1e6:,.1f} MB into {into.path}"


def _steps(steps: Iterable[int]) -> str:
    text = spans(steps)
    return f"step {text}" if text.isdecimal() else f"steps {text}"


def _confirmed() -> bool:
    """Only a user at a terminal is asked."""
    if not (sys.stdin and sys.stdin.isatty() and sys.stderr.isatty()):
        return True
    question = "This cannot be undone; --into keeps the original. Continue? [y/N] "
    print(question, end="", file=sys.stderr, flush=True)
    try:
        answer = input()
    except EOFError:
        return False
    return answer.strip().lower() in ("y", "yes")


def _show(rows: Iterable[tuple[str, str]]) -> None:
    with ignore_broken_pipe():
        print("\n".join(f"{label:<11}{text}" for label, text in rows), flush=True)


@contextlib.contextmanager
def _errors(folder: RunFolder) -> Generator[None]:
    try:
        yield
    except (OSError, JournalWriteError) as e:
        state = f"{folder.path} is unchanged"
        if os.path.exists(folder.rollback):
            state = f"the next command on {folder.path} finishes the rollback"
        print(f"torchtitan: error: {e}; {state}", file=sys.stderr)
        again = os.path.exists(folder.rollback) and storage_failure(e)
        raise SystemExit(ExitCode.REQUEUE if again else ExitCode.FAILED) from None
    except (JournalError, VersionsCorrupt, SessionUnreadable) as e:
        raise ConfigError(str(e)) from None
