"""Joins a running Ray cluster. Left alone, Ray retries for minutes and ends in a traceback."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import socket
import traceback
from collections.abc import Generator, Mapping
from typing import Any

import psutil

from torchtitan_rl_ft.base.exit_codes import Transient, like
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job.preflight.rules.cluster import address_problem

CONNECT_TIMEOUT_S = 5

_ONE_ATTEMPT = {
    "RAY_gcs_server_port_wait_time_s": "1",
    "RAY_py_gcs_connect_timeout_s": str(CONNECT_TIMEOUT_S),
}
_START = "start Ray with `ray start` first (docs/reference/cluster.md)"


def connect(address: str) -> Any:
    """Join the cluster at `address`, and return the module `ray_cluster`. This never starts a
    cluster. Raises ConfigError."""
    require_extra("ray")
    where, target = "cluster.address", address
    if address == "auto" and os.environ.get("RAY_ADDRESS"):
        where, target = "RAY_ADDRESS", os.environ["RAY_ADDRESS"]
    problem = address_problem(target) or _absence(target)
    if problem:
        raise ConfigError(like(problem, f"{problem}: {where} = {target!r}"))
    with _environment(_ONE_ATTEMPT):
        from torchtitan_rl_ft.supervisor.launchers import ray_cluster

        try:
            ray_cluster.connect(address)
        except Exception as e:  # Ray raises many types
            problem = failure(e)
            raise ConfigError(like(problem, f"{problem}: {where} = {target!r}")) from None
    return ray_cluster


def require_extra(module: str) -> None:
    """Raises ConfigError if a module of the extra `ray` is missing."""
    if importlib.util.find_spec(module) is None:
        raise ConfigError(
            f'cluster.launcher = "ray" needs the package {module}, which is not installed: '
            "pip install 'torchtitan_rl_ft[ray]'"
        )


def failure(error: BaseException) -> str:
    """Say why Ray could not be joined. Ray keeps the reason only in the text of a chained
    exception."""
    text = "".join(traceback.format_exception(error))
    if "AuthenticationError" in text or "InvalidAuthToken" in text:
        return (
            f"the Ray token of host {socket.gethostname()} is missing or wrong, or the cluster "
            "takes none; set RAY_AUTH_MODE and RAY_AUTH_TOKEN_PATH as for `ray start`"
        )
    reason = str(error.__cause__ or error).strip().rpartition("\n")[2]
    problem = f"cannot join the Ray cluster ({reason}); check it with `ray status`"
    return problem if "Version mismatch" in text else Transient(problem)


def _absence(target: str) -> str | None:
    """Say why no cluster can be at `target`, or return None. This takes seconds, where Ray would
    retry for minutes."""
    if target != "auto":
        host, _, port = target.rpartition(":")
        try:
            socket.create_connection((host, int(port)), CONNECT_TIMEOUT_S).close()
        except (OSError, UnicodeError) as e:
            problem = f"no Ray cluster answers ({e}); correct the address, or {_START}"
            return Transient(problem) if isinstance(e, OSError) else problem
    if not any(p.info["name"] == "raylet" for p in psutil.process_iter(["name"])):
        return Transient(
            f"no Ray node runs on host {socket.gethostname()}; run the command on the cluster's "
            f"head, or {_START}"
        )
    return None


@contextlib.contextmanager
def _environment(defaults: Mapping[str, str]) -> Generator[None]:
    """Set variables inside the block, unless they are set. The job's roles must not inherit
    them."""
    added = {name: value for name, value in defaults.items() if name not in os.environ}
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            del os.environ[name]
