"""Begins SGLang's import, the longest part of a start, while the job is still being checked."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator

from torchtitan_rl_ft.base.host.forking.early import EarlyStart
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.layout.choices import default_layout, is_automatic
from torchtitan_rl_ft.config.planning.threads import thread_env
from torchtitan_rl_ft.config.reproducible import is_reproducible
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.platform import sglang_fork_server
from torchtitan_rl_ft.serving.engines.launch import SGLangCommands, has_accelerator
from torchtitan_rl_ft.supervisor.role_spec import interpreter_env


@contextlib.contextmanager
def early_serving(job: Resolved) -> Generator[EarlyStart | None]:
    """Start the process that will become serving, which imports SGLang for the engines' fork
    server.

    Yields None if the job has no such server on this host. The process is closed with the block, as
    when the checks refuse the job.
    """
    early = None
    with contextlib.suppress(ConfigError, OSError):  # the checks report it
        env = server_env(job)
        if env:
            early = EarlyStart(sglang_fork_server.__name__, env)
    with contextlib.closing(early) if early else contextlib.nullcontext():
        yield early


def server_env(job: Resolved) -> dict[str, str] | None:
    """Predict the environment that serving will want for its first fork server.

    A wrong guess only costs time, because serving then starts a new server. Returns None if the
    engines run elsewhere or on GPUs. Raises ConfigError.
    """
    if job.sections.cluster.on_ray or has_accelerator():
        return None
    sections = (default_layout(job) if is_automatic(job) else job).sections
    plan, folder = JobPlan.of(sections), job.run_folder
    if not plan.count("engine"):
        return None
    commands = SGLangCommands(
        sections.rollout,
        folder.model,
        folder,
        on_cpu=True,
        forked=sections.recovery.fork_server,
        reproducible=is_reproducible(job),
    )
    return commands.fork_server_env(interpreter_env(os.environ) | thread_env(plan, "engine"))
