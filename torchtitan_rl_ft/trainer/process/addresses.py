"""Finds the run and its other roles, through the environment or the run folder."""

from __future__ import annotations

import os
import sys
from http import HTTPStatus
from typing import Any, override

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused
from torchtitan_rl_ft.base.run_folder import (
    LIGHTHOUSE_ENV,
    RUN_ENV,
    RunFolder,
    is_supervised,
)
from torchtitan_rl_ft.config.derived.debug_mode import roles_of_trainers
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.supervisor import fatal
from torchtitan_rl_ft.trainer.errors import JobFailed, RunNotUp
from torchtitan_rl_ft.trainer.process import preemption


def find_run(dump_folder: str, rollout: RolloutSection) -> RunFolder:
    """The run to join. Raises RunNotUp."""
    run = RunFolder(os.environ.get(RUN_ENV) or dump_folder)
    if not run.path.is_dir():
        raise RunNotUp(
            f"run folder {run.path} does not exist: start the job with `torchtitan run` first, or "
            f"name its folder in {RUN_ENV}"
        )
    if not is_supervised():  # started by hand, so no supervisor will start the roles
        for role in roles_of_trainers(rollout):
            _require_role(run, role)
    return run


def set_lighthouse(run: RunFolder) -> None:
    """Point the replica group at the run's leases, and torchft at the run's lighthouse unless the
    environment names one. Raises RunNotUp."""
    os.environ[RUN_ENV] = str(run.path)
    if os.environ.get(LIGHTHOUSE_ENV):
        return
    _require_role(run, "lighthouse")
    address = run.role("lighthouse")
    assert address is not None
    os.environ[LIGHTHOUSE_ENV] = address.url


def role_client(run: RunFolder, role: str, *, fail_with_job: bool = False) -> RoleClient:
    """A client that follows the role through restarts. With `fail_with_job`, its requests raise
    JobFailed instead of waiting for a dead role of a failed job. Likewise they raise Preempted for
    serving, which a job that exits does not restart."""

    def url() -> str | None:
        try:
            if fail_with_job:
                raise_if_job_failed(run)
                if role == "serving":
                    preemption.raise_if_noticed()
        except (JobFailed, preemption.Preempted):
            address = run.role(role)
            if address is None or not address.alive():
                raise
        return _url_from_environment(role) or run.role_url(role)

    return _ExitWhenReplaced(role, url, run.secret())


class _ExitWhenReplaced(RoleClient):
    """Ends the process, from any thread, once its epoch is revoked. Nothing is saved or cleaned up:
    what this process held now belongs to others."""

    @override
    def _request(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return super()._request(*args, **kwargs)
        except RoleRefused as e:
            if e.status != HTTPStatus.FORBIDDEN:
                raise
            try:
                print(f"torchtitan: trainer exits: {e}", file=sys.stderr, flush=True)
            finally:
                os._exit(ExitCode.FAILED)


def raise_if_job_failed(run: RunFolder) -> None:
    if is_supervised() and (found := fatal.declared(run)) is not None:
        raise JobFailed(found.cause)


def _url_from_environment(role: str) -> str | None:
    return os.environ.get(f"TORCHTITAN_RL_FT_{role.upper()}_URL")


def _require_role(run: RunFolder, role: str) -> None:
    if _url_from_environment(role):
        return
    address = run.role(role)
    if address is None or not address.alive():
        state = "never came up" if address is None else f"(pid {address.pid}) is gone"
        if address is None and run.metrics.exists():
            state = "has ended. Unless `torchtitan status` shows that all steps are trained"
        raise RunNotUp(
            f"role {role} of the run in {run.path} {state}: start it with "
            f"`torchtitan run --role {role}`, or the whole job with `torchtitan run`"
        )
