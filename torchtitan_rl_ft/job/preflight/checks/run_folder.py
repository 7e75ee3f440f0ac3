"""Checks of a job against its run folder, and the earlier run and serving session that it has."""

from __future__ import annotations

import contextlib
import sys
import tempfile
from collections.abc import Generator, Iterator
from functools import partial
from pathlib import Path

from torchtitan_rl_ft.base.exit_codes import is_transient
from torchtitan_rl_ft.config.derived import start_state
from torchtitan_rl_ft.config.derived.mirror import mirror_of
from torchtitan_rl_ft.config.derived.model_folder import preview_folder, source_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import resuming, run_lock, setup
from torchtitan_rl_ft.job.preflight.findings import Finding, fact, refusal, warning, warnings_of
from torchtitan_rl_ft.job.preflight.folder_errors import obstacle, run_folder_problem
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.session import Session
from torchtitan_rl_ft.job.transport import KEY as TRANSPORT
from torchtitan_rl_ft.models.hub import is_hub_name
from torchtitan_rl_ft.supervisor import ray_job


def writable(start: Start) -> Iterator[Finding]:
    """Predict whether `run` can create the run folder, and keep its journal on that file system."""
    job = start.job
    ray_job.working_directory(job)
    problem = run_folder_problem(job)
    if problem:
        yield refusal(problem)
    else:
        yield from map(warning, setup.check_mount(job))


def checkpoints(start: Start) -> Iterator[Finding]:
    """Refuse a checkpoint folder that cannot be written, before the first save finds that out."""
    job = start.job
    saves = job.get("checkpoint.enable") and not job.get("checkpoint.load_only")
    why = obstacle(job.run_folder.path / job.get("checkpoint.folder")) if saves else None
    if why:
        yield refusal(f"no checkpoint can be saved: {why}: change {job.where('checkpoint.folder')}")


def lock(start: Start) -> None:
    """Predict whether `run` would find the folder locked by another job."""
    run_lock.require_unlocked(start.job.run_folder)


def earlier_run(start: Start) -> None:
    """Refuse to overwrite a run, or to resume an incomplete one."""
    job = start.job
    if start.downloads:
        return
    # `run` learns only from the cluster whether a session is lost. `setup.prepare` asks again.
    if not (start.is_real and start.plan.on_cluster) or start_state.holds_run(job):
        setup.decide_start(job, session_lost=start.session_lost)


def resume(start: Start) -> Iterator[Finding]:
    """Compare the job with the run that it resumes. `run` prints the changes as it records them."""
    job = start.job
    if start.downloads or not start_state.holds_run(job):
        return
    if start.is_real:
        with _naming_mirror(job):
            found = resuming.Resume(job, start.code)
            found.check()
            _rescore(job, found)
        return
    if job.get(TRANSPORT) == "auto":  # the run has stored what that became, which is no change
        job = job.with_choice(TRANSPORT, resuming.earlier_job(job).get(TRANSPORT), "as before")
    found = resuming.Resume(job)
    downloads = is_hub_name(job.sections.model.hf_assets_path) and not source_folder(job).exists()
    if start.has_model and not (start.quick and downloads):
        with (
            tempfile.TemporaryDirectory() as scratch,
            contextlib.redirect_stdout(sys.stderr),
            _naming_mirror(job),
        ):
            source = source_folder(job)
            if not source.exists():
                source = preview_folder(job, Path(scratch), required=True)
            found.check(source, data="never" if start.quick else "always")
        if not start.quick:
            with _naming_mirror(job):
                step = 0 if _rescore(job, found) else found.step_to_compare()
                if step:
                    from torchtitan_rl_ft.job.rescoring import predict_resume  # slow to import

                    yield from warnings_of(partial(predict_resume, job, step))
    yield fact(f"`torchtitan run` would resume {found.position()}")
    yield from (fact(f"it would resume with {change}") for change in found.changes())
    yield from map(fact, found.consequences())


def _rescore(job: Resolved, found: resuming.Resume) -> bool:
    """Check the scores of a complete run, and return whether it is one."""
    step = found.step_to_rescore()
    if step:
        from torchtitan_rl_ft.job.rescoring import check_scores  # slow to import

        check_scores(job, step)
    return bool(step)


@contextlib.contextmanager
def _naming_mirror(job: Resolved) -> Generator[None]:
    """Add to a refusal that another run needs another mirror too. Another folder alone would get
    the same run from the mirror."""
    try:
        yield
    except ConfigError as e:
        url = None if is_transient(e) else mirror_of(job)
        if not url:
            raise
        more = f"another run also needs another checkpoint.mirror than {url}"
        raise ConfigError([*e.problems, more]) from e


def session(start: Start) -> Iterator[Finding]:
    """Check that the job can take over a kept session."""
    job = start.job
    if start.downloads:
        return
    decided = setup.decide_start(job, session_lost=start.session_lost)
    if decided is not start_state.JobStart.REATTACH:
        return
    record = Session(job).available()
    setup.refuse_stranger(job.run_folder, record.serving if record else None)
    if record is not None and not start.is_real:
        yield fact(f"`torchtitan run` would reuse the engines of serving session {record.id}")
        yield from map(warning, resuming.kept_session_warnings(job))
