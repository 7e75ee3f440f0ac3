"""Chooses a job's transport, once and for all of its roles.

"nixl" means weight servers. A single server works without NIXL, so the library, its ports and a
trial transfer are checked only if `weights.holders` is above 1.
"""

from __future__ import annotations

import math
import os
import socket
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.host.ports import free_of
from torchtitan_rl_ft.weights.manifest import WeightsInvalid, checkpoint_files
from torchtitan_rl_ft.weights.server.memory import free_bytes
from torchtitan_rl_ft.weights.tensor_files import TensorFile, TensorFileError
from torchtitan_rl_ft.weights.transports.probe import Probe, probe

VERSIONS_HELD = 2
"""A server holds the version that is served and the one that is being written."""

SERVER_PORTS = 5
"""One for each UCX agent of a server: two that send, and one for each of up to three buffers."""

ITEM_BYTES = {"float32": 4, "bfloat16": 2, "float16": 2}
"""By `training.dtype`, which is also the published dtype."""


class TransportUnavailable(Exception):
    """The configured transport cannot be used. The message says why."""


@dataclass(frozen=True)
class Choice:
    transport: Literal["disk", "nixl"]
    reason: str


def choose(resolved: Resolved, tried: Probe | None = None) -> Choice:
    """`tried` is the result of a trial transfer, if one was made already. Raises
    TransportUnavailable if "nixl" is configured and cannot be used."""
    rollout, weights = resolved.sections.rollout, resolved.sections.weights
    if rollout.weight_transport == "disk":
        return Choice("disk", "as configured")
    if debug_mode(rollout) is not DebugMode.NONE:
        return Choice("disk", "no policy is transferred in this mode")
    if rollout.external_urls:
        problem = "engines of rollout.external_urls load from a shared file system only"
    else:
        problem = (
            memory_problem(weights.memory_folder)
            or _size_problem(resolved)
            or address_problem(weights.host)
        )
    if problem is None and weights.holders > 1:
        problem = port_problem(weights) or (tried or probe(weights)).problem
    if problem is None:
        return Choice("nixl", "NIXL works here" if weights.holders > 1 else "through shared memory")
    if rollout.weight_transport == "nixl":
        raise TransportUnavailable(problem)
    return Choice("disk", problem)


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
    return (
        f"weights.ucx_port_range = {weights.ucx_port_range!r} has {free} free ports, {needed} are "
        f"needed: {SERVER_PORTS} for each weight server"
    )


def _size_problem(resolved: Resolved) -> str | None:
    weights = resolved.sections.weights
    copies = VERSIONS_HELD * weights.holders
    needed = copies * image_bytes(model_folder(resolved), str(resolved.get("training.dtype")))
    if needed <= (free := free_bytes(weights.memory_folder)):
        return None
    return (
        f"{weights.memory_folder} has room for {free / 1e9:.2f} GB, {copies} copies of the weights "
        f"need {needed / 1e9:.2f} GB (weights.memory_folder, weights.holders)"
    )


def image_bytes(model: Path, dtype: str) -> int:
    """The size of `model` when it is trained as `dtype`, or 0 if it cannot be read yet."""
    items = 0
    try:
        for path in checkpoint_files(model):
            with closing(TensorFile(path)) as file:
                items += sum(math.prod(span.shape) for span in file.tensors.values())
    except (OSError, TensorFileError, WeightsInvalid):
        return 0
    return items * ITEM_BYTES.get(dtype, 4)
