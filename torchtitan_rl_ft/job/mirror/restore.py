"""Decides whether a starting job continues from its mirror.

It does if the mirror is further on than the run folder, as on a machine that replaces a lost one.
It is refused if the mirror holds another run, or if a job that is still running writes there.
"""

from __future__ import annotations

import os
import shlex

from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config.derived import start_state
from torchtitan_rl_ft.config.derived.mirror import KEY
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import run_lock
from torchtitan_rl_ft.job.mirror.capture import position
from torchtitan_rl_ft.job.mirror.claim import Writer
from torchtitan_rl_ft.job.mirror.download import Download, newest_whole
from torchtitan_rl_ft.job.mirror.identity import Identity
from torchtitan_rl_ft.job.mirror.lineage import Lineage, another_run, is_ahead
from torchtitan_rl_ft.job.mirror.manifest import Manifest
from torchtitan_rl_ft.job.mirror.store import MirrorRefused, Store
from torchtitan_rl_ft.journal.errors import JournalError


def continues_from(job: Resolved, identity: Identity, held: Manifest) -> bool:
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
    first = RunFolder(held.folder)
    if first.path == run.path:
        return True
    keys = [] if _is_of(run, held) else identity.differences(held.experiment)
    if keys:
        raise ConfigError(
            f"the mirror {url} holds another run ({held.folder} on {held.host}, at step "
            f"{held.step}), which differs in {', '.join(keys)}: name another {KEY}. To continue "
            "that run with these changes, first get it with "
            f"`{shlex.join(['torchtitan', 'download', url, str(run.path)])}`"
        )
    if _is_of(first, held):
        try:
            run_lock.require_unlocked(first)
        except ConfigError:
            raise ConfigError(
                f"the mirror {url} belongs to the job that is running in {first.path}: end that "
                f"job, or name another {KEY}"
            ) from None
    return True


def _is_of(folder: RunFolder, held: Manifest) -> bool:
    """Whether the upload is of the run in this folder."""
    own = Lineage.of(folder) if os.access(folder.path, os.W_OK) else None
    return own is not None and own.run == held.run


def require_no_rival(
    job: Resolved, identity: Identity, store: Store, held: Manifest | None
) -> None:
    """Refuse a job that would compete with a running one. Only the same experiment on another host
    may, because it replaces a lost machine. Raises ConfigError, MirrorError."""
    writer = Writer.of(store)
    if writer is None or writer.has_ended(held):
        return
    keys = identity.differences(writer.experiment)
    own = Lineage.of(job.run_folder) if held else None
    if held and own and len(own.rollbacks) > len(held.rollbacks):
        keys = [*keys, "a rollback"]
    is_twin = not held and writer.is_here and writer.folder != str(job.run_folder.path)
    if is_twin or (keys and (writer.is_here or writer.renews(store))):
        differs = f", which differs in {', '.join(keys)}" if keys else ""
        raise ConfigError(
            f"the mirror {store.url} belongs to the job that is running in {writer}{differs}: end "
            f"that job, or name another {KEY}"
        )


def restore(job: Resolved) -> None:
    """Download the newest whole upload. The caller holds the run folder's lock. Raises ConfigError,
    OSError."""
    store, identity = Store(job.get(KEY)), Identity(job)

    def download(held: Manifest) -> None:
        if continues_from(job, identity, held):
            require_no_rival(job, identity, store, held)
            changes = identity.differences(held.experiment)
            if changes:
                say(f"this job differs from the mirror's last one in {', '.join(changes)}")
            Download(store, held, job).run(lasts=bool(changes and held.step))

    newest_whole(store, download)
