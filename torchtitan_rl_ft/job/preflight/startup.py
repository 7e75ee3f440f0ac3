"""Takes a job from its locked run folder to the start of its roles, checking before each step.

    FOLDER checks -> fetch the model -> MODEL checks -> ask for nodes -> NODES checks

Each step costs more than the one before, so a job is refused as early as its problem can be seen.
"""

from __future__ import annotations

import contextlib

from torchtitan_rl_ft.base.host.local_folder import local_synced_folder
from torchtitan_rl_ft.base.host.unread_output import ignore_broken_pipe
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import completion, setup, transport
from torchtitan_rl_ft.job.preflight import cluster, runner
from torchtitan_rl_ft.job.preflight.devices import settle_device
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.preflight.table import Need
from torchtitan_rl_ft.job.session import Session


def admit(start: Start, stack: contextlib.ExitStack) -> Resolved | None:
    """Provide the model and the nodes, and return the job with all its values settled. The caller
    holds the run folder's lock, and closes `stack` when the job has ended. Returns None, without
    asking for nodes, if the run is complete and the job has nothing to do.

    Raises OSError, or ConfigError after which an earlier run's files are as they were.
    """
    job = start.job
    runner.require(start, Need.FOLDER)
    with setup.model_on_trial(job):
        runner.require(start, Need.MODEL)
    if completion.nothing_left(job, start.mirrored):
        return None
    size = policy_size(job)
    start.size = start.with_images(size) if size else None
    on_ray = job.sections.cluster.on_ray
    if on_ray:
        stack.enter_context(local_synced_folder(job.run_folder.path))
        stack.enter_context(cluster.request_scope(job))
        Session(job).forget_if_lost(cluster.connect(job.sections.cluster.address))
    elif start.session_lost:
        session = Session(job)
        if session.idle():
            session.discard()
    transport.reclaim_memory(job)
    runner.require(start, Need.NODES)
    if on_ray:
        cluster.write_plan(start)
    choice = start.transport
    if choice and not choice.warning and choice.transport != job.sections.rollout.weight_transport:
        with ignore_broken_pipe():
            print(f"weight transport: {choice.transport} ({choice.reason})", flush=True)
    settle_device(start.job)
    return start.job
