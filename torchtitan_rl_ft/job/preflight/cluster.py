"""Plans a job's roles on its Ray cluster before any of them starts."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.base.concurrency.tasks import race
from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.base.host.local_folder import synced_folder
from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.config.derived.command import argv_of
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight import key_rules
from torchtitan_rl_ft.job.preflight.auto_layout import Planner
from torchtitan_rl_ft.job.preflight.checks import keys
from torchtitan_rl_ft.job.preflight.connection import connect, require_extra
from torchtitan_rl_ft.job.preflight.findings import FACT, WARNING, Finding, fact
from torchtitan_rl_ft.job.preflight.rules.replica_groups import needed_gpus
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.preflight.table import Command
from torchtitan_rl_ft.job.session import Session
from torchtitan_rl_ft.supervisor import autoscaling

if TYPE_CHECKING:
    from torchtitan_rl_ft.job.preflight.survey import Survey


def request_scope(resolved: Resolved) -> contextlib.AbstractContextManager[None]:
    """Return a block at whose end the job's request to Ray's autoscaler is withdrawn.

    Enter it before the survey, and leave it when the job has ended. Raises ConfigError.
    """
    settings = resolved.sections.cluster
    if not settings.autoscale:
        return contextlib.nullcontext()
    return autoscaling.withdrawing(connect(settings.address))


def connects(start: Start) -> None:
    """Join the cluster before `run` makes the run folder or downloads a model."""
    if start.job.sections.cluster.on_ray:
        _joined(start)


def _joined(start: Start) -> Any:
    """Connect to Ray, and return the module `ray_cluster`.

    A start makes one attempt, and later calls repeat its error. Raises ConfigError.
    """
    if start.unreachable is not None:
        raise start.unreachable
    try:
        return connect(start.job.sections.cluster.address)
    except ConfigError as e:
        start.unreachable = e
        raise


def old_gpus(start: Start) -> str | None:
    """Name the GPUs that cannot work on the nodes that have joined. The survey, which follows the
    download of the model, asks later nodes and reports those that do not answer."""
    from torchtitan_rl_ft.job.preflight.survey import old_gpu_problem

    try:
        cluster = _joined(start)
    except ConfigError:  # it is reported after the problems of the keys
        return None
    logging.getLogger(cluster.__name__).addHandler(logging.NullHandler())
    return asyncio.run(old_gpu_problem(start.job, cluster))


def findings(start: Start) -> Iterator[Finding]:
    """Survey the cluster of a job on Ray, and settle the values that depend on its nodes."""
    if not start.job.sections.cluster.on_ray:
        return
    found = _survey_for(start)
    if start.command is Command.DOCTOR:
        yield from found.findings()
    else:
        found.require()
    if found.layout is not None:
        start.cluster, start.job = found.layout, found.layout.resolved
        chosen = found.layout.chosen
        if chosen and chosen.fits:
            yield Finding("layout", FACT, chosen.text)
        # The nodes may have changed values. `run` has already looked for the input files.
        yield from key_rules.problems(start.job)
        yield from keys.extra_rules(start)
        if start.command is not Command.CHECK:  # which has this check still to come
            for finding in needed_gpus(start.for_rules):
                yield replace(finding, name="trainers")
    if start.is_real:
        yield from map(fact, start.job.notable)
    yield from (Finding("placement", WARNING, text) for text in found.warnings)


def _survey_for(start: Start) -> Survey:
    """Survey the real cluster, or the one that `check --nodes` describes."""
    from torchtitan_rl_ft.job.preflight.survey import described

    if not start.this_host:
        return described(start.job, 1 if start.nodes is None else start.nodes, start.planner)
    if start.command is Command.CHECK:
        try:
            connects(start)
        except ConfigError as e:
            problem = f"{e}. To plan without a cluster, add --nodes N --gpus N"
            raise ConfigError(like(e, problem)) from None
    connects(start)
    return survey(start.job, Session(start.job), start.planner, starting=start.is_real)


def of_session(start: Start) -> None:
    """Find out whether an earlier job's session is on this cluster, on another one, or lost."""
    settings = start.job.sections.cluster
    if settings.on_ray:
        start.session_lost = Session(start.job).is_lost(connect(settings.address))


def write_plan(start: Start) -> None:
    """Store where the survey has placed the roles. Raises OSError."""
    layout, plan, settings = start.cluster, start.placed(), start.job.sections.cluster
    assert layout is not None
    ClusterPlan(
        head_address=layout.members[0].node.address,
        resource=layout.resource,
        head_folder=str(synced_folder(start.job.run_folder.path)),
        group_devices=plan.trainers.ranks_per_node,
        nodes_per_group=plan.trainers.nodes,
        nodes={role: list(nodes) for role, nodes in plan.nodes.items()},
        left_out=plan.left_out,
        node_ids=[member.node.id for member in layout.members],
        avoided=[host.name for host in plan.hosts if host.avoided],
        excluded=settings.exclude_nodes,
        health_command=argv_of(settings.health_command),
        health_timeout_s=settings.health_timeout_s,
    ).write(start.job.run_folder)


def survey(
    resolved: Resolved, session: Session, planner: Planner | None = None, *, starting: bool = False
) -> Survey:
    """Ask the cluster's nodes about themselves, and plan the job on them.

    Only a job that is `starting` asks for nodes, and waits for them. Raises ConfigError if the
    cluster cannot be joined.
    """
    from torchtitan_rl_ft.job.preflight.survey import Surveyor  # a local job does not need it

    cluster = connect(resolved.sections.cluster.address)
    require_extra("scipy")
    # The run has no log yet, so Python would print Ray's tracebacks beside the one error.
    logging.getLogger(cluster.__name__).addHandler(logging.NullHandler())
    settings, kept = resolved.sections.cluster, session.kept_places(cluster)
    surveyor = Surveyor(resolved, cluster, kept, planner)
    work = surveyor.run(settings.join_timeout_s if starting else 0.0, say)
    if starting and settings.autoscale:
        work = race(work, autoscaling.keep_requested(cluster, resolved.sections))
    return asyncio.run(work)
