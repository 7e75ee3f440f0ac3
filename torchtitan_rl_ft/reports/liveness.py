"""Whether a job is running in a run folder, and on which host."""

from __future__ import annotations

import socket

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.derived.homes import is_new_copy
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning import cluster_plan

SUPERVISOR = "supervisor"


def is_running(folder: RunFolder) -> bool:
    """The pid of a supervisor on another host cannot be checked. On a cluster, whose run folder has
    working locks, its lock tells. Otherwise it is taken for alive."""
    if host_on_cluster(folder, SUPERVISOR) is not None:
        return _is_locked(folder)
    supervisor = folder.role(SUPERVISOR)
    return supervisor is not None and supervisor.alive() and not is_new_copy(folder)


def host_on_cluster(folder: RunFolder, role: str) -> str | None:
    """The host on which `role` has registered, if it is another one and the job uses a cluster."""
    address = folder.role(role)
    if address is None or address.host == socket.gethostname() or is_new_copy(folder):
        return None
    return address.host if (folder.path / cluster_plan.FILE).exists() else None


def other_head(folder: RunFolder) -> str | None:
    """The head of a job that runs on a cluster, unless that is this host."""
    host = host_on_cluster(folder, SUPERVISOR)
    return host if host is not None and _is_locked(folder) else None


def require_head(folder: RunFolder, command: str) -> None:
    """Raises ConfigError if a job runs on a cluster whose head is another host."""
    host = other_head(folder)
    if host is not None:
        raise ConfigError(
            f"the job in {folder.path} runs on host {host}: run `torchtitan {command}` there"
        )


def _is_locked(folder: RunFolder) -> bool:
    """See `job.run_lock.exclusive`."""
    try:
        with open(folder.path / ".supervisor.lock", "rb") as file:
            return not files.lock(file, shared=True)
    except OSError as e:
        return not isinstance(e, FileNotFoundError)
