"""Plans a job's roles on its Ray cluster before any of them starts."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
from typing import TYPE_CHECKING

from torchtitan_rl_ft.concurrency.tasks import race
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.session import Session
from torchtitan_rl_ft.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.planning.fit import shortfalls
from torchtitan_rl_ft.planning.model_sizes import policy_size
from torchtitan_rl_ft.preflight import checks
from torchtitan_rl_ft.preflight.connection import connect, require_extra
from torchtitan_rl_ft.preflight.start_warnings import StartWarnings
from torchtitan_rl_ft.supervisor import autoscaling

if TYPE_CHECKING:
    from torchtitan_rl_ft.preflight.survey import Survey


def request_scope(resolved: Resolved) -> contextlib.AbstractContextManager[None]:
    """Enter it before `prepare`, and leave it when the job has ended. Raises ConfigError."""
    settings = resolved.sections.cluster
    if not settings.autoscale:
        return contextlib.nullcontext()
    return autoscaling.withdrawing(connect(settings.address))


def prepare(resolved: Resolved, session: Session, warnings: StartWarnings) -> Resolved:
    """Check the cluster, and write the plan into the run folder. Returns the job with
    `job.use_gpus` decided. Raises ConfigError, and has then changed nothing in the folder."""
    session.meet_cluster(connect(resolved.sections.cluster.address))
    found = survey(resolved, session, starting=True)
    layout = found.require()
    if problems := checks.check_trainer_host(layout.resolved):
        raise ConfigError(problems)
    for line in layout.resolved.notes:
        _say(line)
    plan = layout.plan
    assert plan is not None
    warnings.add(*found.warnings, *shortfalls(layout.resolved, plan, policy_size(resolved)))
    ClusterPlan(
        head_address=layout.members[0].node.address,
        resource=layout.resource,
        nodes_per_group=plan.trainers.nodes,
        nodes={role: list(nodes) for role, nodes in plan.nodes.items()},
        left_out=plan.left_out,
        node_ids=[member.node.id for member in layout.members],
    ).write(resolved.run_folder)
    return layout.resolved


def survey(resolved: Resolved, session: Session, *, starting: bool = False) -> Survey:
    """Only a job that is `starting` asks for nodes, and waits for them. Raises ConfigError if the
    cluster cannot be joined."""
    from torchtitan_rl_ft.preflight.survey import Surveyor  # a local job does not need it

    cluster = connect(resolved.sections.cluster.address)
    require_extra("scipy")
    # The run has no log yet, so Python would print Ray's tracebacks beside the one error.
    logging.getLogger(cluster.__name__).addHandler(logging.NullHandler())
    settings, kept = resolved.sections.cluster, session.kept_places(cluster)
    work = Surveyor(resolved, cluster, kept).run(settings.join_timeout_s if starting else 0.0, _say)
    if starting and settings.autoscale:
        work = race(work, autoscaling.keep_requested(cluster, resolved.sections))
    return asyncio.run(work)


def _say(line: str) -> None:
    print(f"torchtitan: {line}", file=sys.stderr, flush=True)
