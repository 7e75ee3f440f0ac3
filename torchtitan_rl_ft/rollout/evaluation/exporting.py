"""Export the policy that the engines serve. What needs torch runs in a child process."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.published import configured_dtype
from torchtitan_rl_ft.export.processors import image_limit
from torchtitan_rl_ft.export.writer import ExportError, Weights, write_export
from torchtitan_rl_ft.host import parent_bound
from torchtitan_rl_ft.liveness.clock import Deadline
from torchtitan_rl_ft.planning.job_plan import JobPlan
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy, pause
from torchtitan_rl_ft.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.rpc.serving import WEIGHTS_ROUTE
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.storage.pause import patiently
from torchtitan_rl_ft.weights.manifest import WeightsInvalid
from torchtitan_rl_ft.weights.messages import Location
from torchtitan_rl_ft.weights.version_reader import open_version

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

REQUEST_TIMEOUT_S = 5.0


@dataclass(frozen=True)
class PolicyExporter:
    run: RunFolder
    model: Path
    """The folder with the config and tokenizer."""

    dtype: str | None
    timeout_s: float
    """How long to wait for a serving role or weight server that is restarting."""

    lora: bool = False
    max_pixels: int | None = None

    @classmethod
    def of(cls, resolved: Resolved) -> PolicyExporter:
        return cls(
            resolved.run_folder,
            model_folder(resolved),
            configured_dtype(resolved),
            resolved.sections.rollout.install_timeout_s,
            resolved.sections.lora.enabled and JobPlan.of(resolved.sections).trains,
            image_limit(resolved),
        )

    async def export(
        self, policy: ServedPolicy, target: Path, extra: Mapping[str, Any] | None = None
    ) -> None:
        """Write `policy` to `target`, with `extra` in its record. Serving keeps only the newest
        versions, so training must not advance meanwhile. Raises ExportError."""
        record = {**(extra or {}), "run": str(self.run.path), "version": policy.number}
        record |= policy.version.to_json()
        deadline, failures = Deadline(self.timeout_s), 0
        while True:
            try:
                return await asyncio.to_thread(
                    patiently, target, lambda: self._copy(policy, target, record)
                )
            except (RoleRefused, RoleUnreachable, WeightsInvalid, OSError) as e:
                final = isinstance(e, RoleRefused) and e.status != 503
                if final or deadline.expired():
                    raise ExportError(f"cannot export step {policy.version.step}: {e}") from e
            await pause(failures, longest_s=REQUEST_TIMEOUT_S)
            failures += 1

    def _copy(self, policy: ServedPolicy, target: Path, record: Mapping[str, Any]) -> None:
        serving = RoleClient("serving", lambda: self.run.role_url("serving"), self.run.secret())
        with closing(serving):
            answer = serving.get(
                WEIGHTS_ROUTE, deadline_s=REQUEST_TIMEOUT_S, **policy.version.to_json()
            )
        with open_version(msgspec.convert(answer, Location), self.run.secret()) as (manifest, data):
            if manifest.version != policy.version:
                raise WeightsInvalid(f"{answer['path']} holds another policy")
            weights = Weights({n: (t.dtype, t.shape) for n, t in manifest.tensors.items()}, data)
            record = {**record, "published_dtype": weights.dtype}
            if not self.lora or weights.dtype == "float32":
                write_export(
                    target,
                    weights,
                    metadata=self.model,
                    dtype=self.dtype,
                    record=record,
                    max_pixels=self.max_pixels,
                )
                return
        self.export_unrounded(target, record)

    def export_unrounded(self, target: Path, record: Mapping[str, Any]) -> None:
        """Write the version that `record` names from its adapter or checkpoint. Blocks, so the
        child dies only with this process. Raises ExportError, OSError."""
        bound = [sys.executable, "-I", "-S", parent_bound.__file__, str(os.getpid())]
        module = [sys.executable, "-P", "-m", "torchtitan_rl_ft.export.unrounded"]
        done = subprocess.run(
            [*bound, *module, self.run.path, target, json.dumps(record)],
            env=os.environ | {"CUDA_VISIBLE_DEVICES": ""},
            stderr=subprocess.PIPE,
            errors="replace",
        )
        if done.returncode:
            last_line = done.stderr.strip().rpartition("\n")[2]
            cause = last_line if done.returncode > 0 else f"killed by signal {-done.returncode}"
            raise ExportError(f"cannot export step {record['step']}: {cause}")
