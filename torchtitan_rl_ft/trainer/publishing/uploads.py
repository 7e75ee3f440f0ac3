"""Writes a rank's shards straight into the shared memory of its node's weight server."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch

from torchtitan_rl_ft.rpc.client import RoleUnreachable
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.process import heartbeat, preemption
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.manifest import Manifest
from torchtitan_rl_ft.weights.messages import Upload, describe_uploads
from torchtitan_rl_ft.weights.publisher import Merge, NonFiniteWeights
from torchtitan_rl_ft.weights.server.memory import MappedFile
from torchtitan_rl_ft.weights.shard_writer import write_shards
from torchtitan_rl_ft.weights.shards import ShardPlan, ShardsUnclear, plan_of


class Uploader:
    """All ranks of a group call each method together."""

    def __init__(self, link: GroupLink, buffer_bytes: int) -> None:
        self._link, self._buffer_bytes = link, buffer_bytes
        self._plans: dict[torch.dtype | None, ShardPlan] = {}
        self._mapped: list[MappedFile] = []

    def plan(
        self, tensors: Mapping[str, torch.Tensor], dtype: torch.dtype | None = None
    ) -> ShardPlan:
        """Raises ShardsUnclear on all ranks."""
        if dtype not in self._plans:
            try:
                self._plans[dtype] = plan_of(tensors, self._link.rank, self._link.gather, dtype)
            except ShardsUnclear as e:
                raise ShardsUnclear(f'{e}; set rollout.weight_transport = "disk"') from e
        return self._plans[dtype]

    def write(
        self,
        tensors: Mapping[str, torch.Tensor],
        version: Version,
        uploads: Sequence[Upload],
        dtype: torch.dtype | None = None,
        merge: Merge | None = None,
    ) -> tuple[Manifest, list[tuple[Upload, list[int]]]]:
        """Write into `uploads`, one per rank. When this returns, no rank writes any more.

        Returns the manifest and the chunks in each upload. Raises NonFiniteWeights, Preempted and
        RoleUnreachable (try again) on all ranks.
        """
        plan = self.plan(tensors, dtype)
        image = None
        problem = ""
        try:
            image = self._map(Path(uploads[self._link.rank].file), plan).data
        except OSError as e:
            problem = f"rank {self._link.rank} cannot write to its weight server: {e}"
        written = write_shards(
            plan,
            tensors,
            image,
            self._buffer_bytes,
            merge or dict,
            on_progress=heartbeat.report_progress,
            abandoned=preemption.noticed,
        )
        preemption.check(self._link)
        by_rank, problems = zip(*self._link.gather((written, problem)), strict=True)
        for rank, written in enumerate(by_rank):
            if written.non_finite:
                raise NonFiniteWeights(
                    f"tensor {min(written.non_finite)!r} holds NaN or infinity (rank {rank}); "
                    "not published"
                )
        if any(problems):
            raise RoleUnreachable("; ".join(filter(None, problems)))
        return describe_uploads(version, plan.image, uploads, [w.chunks for w in by_rank])

    def _map(self, path: Path, plan: ShardPlan) -> MappedFile:
        """The server recycles its files, so mappings are kept: their page tables are filled."""
        self._mapped = [memory for memory in self._mapped if not memory.removed]
        stat = path.stat()
        for memory in self._mapped:
            if os.path.samestat(memory.stat(), stat):
                return memory
        memory = MappedFile(path)
        memory.allocate(plan.ranges)
        self._mapped.append(memory)
        return memory

    def close(self) -> None:
        self._mapped.clear()
