"""Exports for a user's own trainer, which writes none: a copy of the version that it published."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.published import configured_dtype
from torchtitan_rl_ft.export.processors import image_limit
from torchtitan_rl_ft.export.writer import ExportError, Weights, write_export
from torchtitan_rl_ft.liveness.clock import Deadline
from torchtitan_rl_ft.rollout.serving_client import pause
from torchtitan_rl_ft.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.rpc.serving import WEIGHTS_ROUTE
from torchtitan_rl_ft.storage.pause import patiently
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.manifest import WeightsInvalid
from torchtitan_rl_ft.weights.messages import Location
from torchtitan_rl_ft.weights.version_reader import open_version

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

REQUEST_TIMEOUT_S = 5.0


async def export_served(
    job: Resolved, version: Version, target: Path, record: Mapping[str, Any]
) -> None:
    """It waits for a serving role or weight server that is restarting. Raises ExportError."""
    deadline, failures = Deadline(job.sections.rollout.install_timeout_s), 0
    while True:
        try:
            return await asyncio.to_thread(
                patiently, target, lambda: _copy(job, version, target, record)
            )
        except (RoleRefused, RoleUnreachable, WeightsInvalid, OSError) as e:
            final = isinstance(e, RoleRefused) and e.status != 503
            if final or deadline.expired():
                raise ExportError(f"cannot export step {version.step}: {e}") from e
        await pause(failures, longest_s=REQUEST_TIMEOUT_S)
        failures += 1


def _copy(job: Resolved, version: Version, target: Path, record: Mapping[str, Any]) -> None:
    run = job.run_folder
    with closing(RoleClient("serving", lambda: run.role_url("serving"), run.secret())) as serving:
        answer = serving.get(WEIGHTS_ROUTE, deadline_s=REQUEST_TIMEOUT_S, **version.to_json())
    with open_version(msgspec.convert(answer, Location), run.secret()) as (manifest, data):
        if manifest.version != version:
            raise WeightsInvalid(f"{answer['path']} holds another policy")
        weights = Weights({n: (t.dtype, t.shape) for n, t in manifest.tensors.items()}, data)
        write_export(
            target,
            weights,
            metadata=model_folder(job),
            dtype=configured_dtype(job),
            record={**record, "published_dtype": weights.dtype},
            max_pixels=image_limit(job),
            max_shard_size_gb=job.sections.export.max_shard_size_gb,
        )
