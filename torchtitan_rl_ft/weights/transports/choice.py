"""Chooses a job's transport, once and for all of its roles.

"memory" means weight servers. Only several servers with `weights.ucx_devices` use NIXL, so only
then are that library, its ports and a trial transfer checked. A cluster never falls back to the
disk: its nodes are checked by node_check.py.
"""

from __future__ import annotations

import math
import os
import socket
from dataclasses import dataclass
from pathlib import Path
from shutil import disk_usage
from typing import Literal

from torchtitan_rl_ft.base.exit_codes import like, transient_if
from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.base.host.ports import free_of
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.shared_memory import shared_memory_bytes
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.weights.manifest import stored_parameters
from torchtitan_rl_ft.weights.server.memory import free_bytes
from torchtitan_rl_ft.weights.transports.probe import Probe, probe

SPARE_ROOM = 1.5
"""The suggested size also holds a third version, which is kept while an engine still loads it."""

SERVER_PORTS = 5
"""One for each UCX agent of a server: two that send, and one for each of up to three buffers."""

TOO_SMALL = "SHARED MEMORY IS TOO SMALL, so every step will wait for its weights to reach the disk"


class TransportUnavailable(Exception):
    """The configured transport cannot be used. The message says why."""


@dataclass(frozen=True)
class TransportChoice:
    transport: Literal["disk", "memory"]
    reason: str
    warning: str | None = None


def choose(
    resolved: Resolved, tried: Probe | None = None, parameters: int | None = None
) -> TransportChoice:
    """`tried` is the result of a trial transfer, if one was made already. `parameters` is the size
    of a model whose weights are not here yet. Raises TransportUnavailable if "memory" is configured
    and cannot be used."""
    rollout, weights = resolved.sections.rollout, resolved.sections.weights
    if rollout.weight_transport == "disk":
        return TransportChoice("disk", "as configured")
    plan = JobPlan.of(resolved.sections)
    if not plan.publishes:
        return TransportChoice("disk", "no policy is transferred in this mode")
    if plan.on_cluster:
        how = "over UCX" if weights.uses_nixl else "as patches over TCP"
        return TransportChoice("memory", f"{how} between the nodes")
    shortage = None
    if rollout.external_urls:
        problem = "engines of rollout.external_urls load from a shared file system only"
    elif (problem := memory_problem(weights.memory_folder)) is None:
        parameters = parameters or stored_parameters(model_folder(resolved))
        shortage = _shortage(resolved, parameters, free_bytes(weights.memory_folder))
        problem = shortage or address_problem(weights.host)
    needs_nixl = weights.holders > 1 and weights.uses_nixl
    if problem is None and needs_nixl:
        problem = port_problem(weights) or (tried or probe(weights)).problem
    if problem is None:
        return TransportChoice(
            "memory", "NIXL works here" if needs_nixl else "through shared memory"
        )
    if rollout.weight_transport == "memory":
        raise TransportUnavailable(problem)
    if rollout.join_address:
        needs = "rollout.join_address needs weight servers, but"
        raise TransportUnavailable(like(problem, f"{needs} {problem}"))
    reason = f"{problem}"  # it is stored, so it must be a plain string
    return TransportChoice("disk", reason, shortage and f"{TOO_SMALL}. {shortage}")


def memory_problem(folder: str) -> str | None:
    if not Path(folder).is_dir():
        return f"there is no {folder} (weights.memory_folder)"
    if not os.access(folder, os.W_OK | os.X_OK):
        return f"this user cannot write to {folder} (weights.memory_folder)"
    return None


def address_problem(host: str) -> str | None:
    with socket.socket() as s:
        try:
            s.bind((host, 0))
        except OSError as e:
            return f"weights.host = {host!r} is not an address of this machine: {e.strerror or e}"
    return None


def port_problem(weights: WeightsSection) -> str | None:
    needed = SERVER_PORTS * weights.holders
    if not weights.ucx_ports or (free := free_of(weights.ucx_ports, enough=needed)) >= needed:
        return None
    return transient_if(
        len(weights.ucx_ports) >= needed,
        f"weights.ucx_port_range = {weights.ucx_port_range!r} has {free} free ports, {needed} are "
        f"needed: {SERVER_PORTS} for each weight server",
    )


def small_memory_warning(resolved: Resolved, parameters: int) -> str | None:
    """For `torchtitan check`. It looks at the size of the file system, not at its free room: the
    job's own kept session may fill that."""
    rollout, folder = resolved.sections.rollout, resolved.sections.weights.memory_folder
    plan = JobPlan.of(resolved.sections)
    if plan.on_cluster or not plan.publishes_to_memory:
        return None
    problem = memory_problem(folder) or _shortage(resolved, parameters, disk_usage(folder).total)
    if problem and (rollout.weight_transport == "memory" or rollout.join_address):
        return f"SHARED MEMORY IS TOO SMALL, so the job will not start. {problem}"
    return problem and f"{TOO_SMALL}. {problem}"


def _shortage(resolved: Resolved, parameters: int, room: int) -> str | None:
    needed = shared_memory_bytes(resolved, parameters, on_cpu=not visible_gpus())
    return room_problem(resolved.sections.weights.memory_folder, needed, room)


def room_problem(folder: str, needed: int, room: int) -> str | None:
    if needed <= room:
        return None
    size = math.ceil(needed * SPARE_ROOM / 2**30)
    held_by_others = os.path.isdir(folder) and needed <= disk_usage(folder).total
    return transient_if(
        held_by_others,
        f"{folder} has room for {room / 1e9:.2f} GB, and the weight servers need "
        f"{needed / 1e9:.2f} GB: use `docker run --shm-size={size}g`, on Kubernetes an emptyDir "
        "with `medium: Memory` at /dev/shm, or set weights.memory_folder to a larger tmpfs",
    )
