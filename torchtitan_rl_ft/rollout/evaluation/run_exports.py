"""Decides which policies of a run are exported: the final one, and the best evaluated one."""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.derived.published import Precision
from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.export.writer import ExportError, read_record
from torchtitan_rl_ft.rollout.evaluation.exporting import PolicyExporter
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved


class RunExports:
    """A failed export is a warning: the checkpoints still have the model."""

    def __init__(self, resolved: Resolved, events: EventSink) -> None:
        self._folder, self._wanted = resolved.run_folder, resolved.sections.export
        self._exporter, self._events = PolicyExporter.of(resolved), events
        self._precision = Precision.of(resolved)

    async def final(self, policy: ServedPolicy) -> None:
        if self._wanted.final:
            await self._export(policy, self._folder.export)

    async def evaluated(self, policy: ServedPolicy, reward: float) -> None:
        if not self._wanted.best:
            return
        best = read_record(self._folder.export_best) or {}
        if reward > best.get("eval_reward", -math.inf):
            await self._export(policy, self._folder.export_best, eval_reward=reward)

    async def _export(self, policy: ServedPolicy, target: Path, **extra: float) -> None:
        remedy = f"use `torchtitan export {self._folder.path} OUT` to export a checkpoint"
        try:
            published = await self._exporter.export(policy, target, extra)
        except ExportError as e:
            self._events.emit(Kind.WARN, cause=f"{e}; {remedy}")
            return
        if self._precision.loses(published):  # the trainer did not expect this step to be the last
            cause = (
                f"{target} holds the weights of step {policy.state.step} as the engines got them, "
                f"rounded to {published}; {remedy} in {self._precision.exported}"
            )
            self._events.emit(Kind.WARN, cause=cause)
