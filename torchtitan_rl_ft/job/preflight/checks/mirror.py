"""Checks a job against its `checkpoint.mirror`."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config.derived.mirror import KEY, mirror_of, scheme_of
from torchtitan_rl_ft.job.mirror.identity import Identity
from torchtitan_rl_ft.job.mirror.manifest import Manifests
from torchtitan_rl_ft.job.mirror.restore import continues_from, require_no_rival
from torchtitan_rl_ft.job.mirror.store import MirrorError, MirrorRefused, Store
from torchtitan_rl_ft.job.preflight.findings import Finding, fact, refusal, warning
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.supervisor import ray_job


def mirror(start: Start) -> Iterator[Finding]:
    """Read the mirror, and decide whether the job continues from it or from its own folder.

    This sets `start.mirrored` and `start.downloads`. A mirror that cannot be read stops a new run,
    because it may hold one. A run in the folder goes on with a warning.
    """
    job, run = start.job, start.job.run_folder
    url = mirror_of(job)
    if not url:
        return
    if start.role:
        yield warning(f"{KEY} has no effect with --role: the supervisor uploads and downloads")
        return
    own_folders = () if scheme_of(url) else (run.path, ray_job.working_directory(job))
    for own in own_folders:
        if own and Path(url).is_relative_to(own):
            yield refusal(f"{job.where(KEY)} would be lost with {own}: name a folder outside it")
            return
    try:
        store = Store(url)
        found = Manifests(store)
    except MirrorError as e:
        if StoredRun(run.journal).was_used():
            yield warning(f"{e}. The job continues from its folder, and keeps trying to upload")
            return
        problem = f"{e}. The mirror may hold a run, so the job does not start a new one"
        if not isinstance(e, MirrorRefused):
            raise MirrorError(problem) from None
        yield refusal(problem)
        return
    yield from (warning(f"the mirror {url}: {problem}") for problem in found.damage)
    held = start.mirrored = found.newest
    identity = Identity(job)
    if held is None:
        may_compete = not StoredRun(run.journal).was_used()
    elif continues_from(job, identity, held):
        start.downloads, may_compete = True, not start.is_real  # the download asks too
    else:  # a download of a run that may still be going on
        may_compete = (held.folder, held.host) != (str(run.path), socket.gethostname())
    try:
        if may_compete:
            require_no_rival(job, identity, store, held)
    except MirrorError:
        if held is None or start.downloads:  # otherwise the folder is enough
            raise
    if held is None:
        yield fact(f"the mirror {url} holds no run yet")
        return
    text = f"the mirror {url} holds step {held.step}, and the job continues from"
    if f"{text} it" not in start.warnings.facts:  # before the download
        yield fact(f"{text} {'it' if start.downloads else 'its folder'}")
