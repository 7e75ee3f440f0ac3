"""Fills in the values that follow from the machine and the data, before other checks read them."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.job_plan import Host
from torchtitan_rl_ft.config.planning.layout.choices import (
    WARM_KEYS,
    default_layout,
    is_automatic,
    keeps_layout,
    on_kept_engines,
    recorded_layout,
)
from torchtitan_rl_ft.config.planning.layout.summary import summary
from torchtitan_rl_ft.job.preflight import key_rules
from torchtitan_rl_ft.job.preflight.auto_layout import Planner, kept_keys
from torchtitan_rl_ft.job.preflight.checks.host import lack_of_gpus
from torchtitan_rl_ft.job.preflight.findings import Finding, fact, warnings_of
from torchtitan_rl_ft.job.preflight.prompt_limit import with_room_for_prompts
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.preflight.table import Command
from torchtitan_rl_ft.job.session import Session


def prompt_limit(start: Start) -> None:
    """Let an unset limit hold the data's prompts."""
    job = start.job
    if not start.quick and start.plan.generates:
        joins = start.command is Command.ROLE and any(r.alive() for r in job.run_folder.roles())
        start.job = with_room_for_prompts(job, joins=joins)


def layout(start: Start) -> Iterator[Finding]:
    """Choose an automatic layout. On Ray, the survey of the nodes chooses again."""
    if not is_automatic(start.job):
        return
    job = start.job = default_layout(start.job)
    cluster, gpus = job.sections.cluster, visible_gpus()
    host = Host("", len(gpus), True, gpus, start.host_bytes)
    if start.command is Command.ROLE:  # it does not see the GPUs of the other roles
        if any(role.alive() for role in job.run_folder.roles()):
            start.job = recorded_layout(job)
        yield fact(summary(start.job, "roles that are started by hand"))
    elif not (job.sections.job.use_gpus and (gpus or cluster.on_ray)):
        if not cluster.on_ray and not Session(job).has_same_gpus():
            yield from _give_up_session(start)
        yield _default_layout(start, "the CPU")
    elif keeps_layout(job):  # later checks refuse it like a manual layout if it does not fit
        start.job = recorded_layout(job, but=WARM_KEYS)  # they change no result
        if not cluster.on_ray and not Session(job).has_same_gpus():
            yield from _give_up_session(start)
        fits_host = not cluster.on_ray and start.plan.devices_needed <= len(gpus)
        if fits_host and not key_rules.problems(start.job, starting=start.is_real):
            planner = start.with_images(Planner.of(job, quick=start.quick))
            start.job = planner.search(job, [host]).warmed(start.job)
        yield fact(summary(start.job, "a reproducible run, which keeps its layout"))
    elif cluster.on_ray and cluster.autoscale:
        yield _default_layout(start, "a cluster that grows to the job's size")
    elif not key_rules.problems(
        start.job, starting=start.is_real
    ):  # else the check of the keys reports them
        start.planner = start.with_images(Planner.of(job, quick=start.quick))
        if not cluster.on_ray:
            yield from _layout_on_host(start, start.planner, host)


def _default_layout(start: Start, where: str) -> Finding:
    """Keep the default layout, with the engines of a kept session if there is one, and tell it."""
    session = kept_keys(start.job) if start.this_host and not start.session_lost else None
    if session:
        start.job = on_kept_engines(start.job, session)
    return fact(summary(start.job, where))


def _layout_on_host(start: Start, planner: Planner, host: Host) -> Iterator[Finding]:
    """Let the planner choose for this host's GPUs, around an idle session's engines if they fit."""
    session = Session(start.job)
    kept = session.idle() if start.this_host and session.has_same_gpus() else None
    chosen = planner.on_host(start.job, host, kept.frozen if kept else None)
    if not chosen.fits:
        raise ConfigError(lack_of_gpus(start, chosen.text))
    if not chosen.keeps_engines:
        yield from _give_up_session(start)
    start.job = chosen.job
    yield fact(chosen.text)


def _give_up_session(start: Start) -> Iterator[Finding]:
    """Have `run` end the run's idle session. It holds nothing of the run but warm engines, so a new
    layout may replace it."""
    job = start.job
    kept = start.this_host and job.sections.recovery.auto_continue_train and Session(job).idle()
    if kept and kept.run_folder == str(job.run_folder.path):
        start.session_lost = True
        yield fact(f"the new layout replaces the kept engines of serving session {kept.id}")


def steps(start: Start) -> Iterator[Finding]:
    """Turn `rl.epochs` into `training.steps`."""
    if start.job.sections.rl.epochs:
        from torchtitan_rl_ft.job.preflight.epochs import with_steps  # slow to import

        needs_data = start.command is not Command.CHECK
        start.job = yield from warnings_of(partial(with_steps, start.job, starting=needs_data))
