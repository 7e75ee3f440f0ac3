"""Writes the dumps of sealed batches beside the rollout loop."""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.history import FUNCTION_METRIC, SET_METRIC
from torchtitan_rl_ft.config.derived.debug_mode import dump_path
from torchtitan_rl_ft.journal.dump_files import DumpInvalid, DumpWriteError
from torchtitan_rl_ft.journal.errors import JournalStateError
from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.models.images.packs import read_image
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.dumps import ModelIdentity, Origin, check_dump, make_dump, save_dump

MAX_BACKLOG = 4
"""Sealing waits once this many batches are queued behind the one being written."""


@dataclass(frozen=True)
class DumpSettings:
    template: str
    run_folder: Path
    model: ModelIdentity
    run_seed: int
    required: bool
    """If True, a failed write ends the job. Otherwise it is a warning, and training continues."""

    def path(self, step: int) -> Path:
        return dump_path(self.template, self.run_folder, step)


class DumpWriter:
    """Writes dumps one at a time in a thread, in the order of their steps."""

    def __init__(self, context: RolloutContext, settings: DumpSettings) -> None:
        self._context, self._journal, self._settings = context, context.journal, settings
        # An earlier process may have sealed these without dumping them.
        self._steps = deque(range(self._journal.freed_through + 1, len(self._journal.plan) + 1))
        self._added = asyncio.Event()

    @property
    def full(self) -> bool:
        return len(self._steps) > MAX_BACKLOG

    @property
    def idle(self) -> bool:
        return not self._steps

    def add(self, step: int) -> None:
        """Queue the dump of a step whose batch is in the journal."""
        self._steps.append(step)
        self._added.set()

    async def run(self) -> None:
        """Run until cancelled. Raises DumpWriteError if a required dump cannot be written, and
        ImageLost."""
        events = self._context.events
        while True:
            while not self._steps:
                self._added.clear()
                await self._added.wait()
            step = self._steps[0]
            try:
                summary = await asyncio.to_thread(self._write, step)
            except (DumpWriteError, JournalStateError) as e:
                if self._settings.required:
                    raise
                ev.emit(events, ev.Warn, cause=f"no dump of step {step}: {e}", step=step)
            else:
                ev.emit(events, ev.Dump, step=step, **summary)
            self._steps.popleft()
            self._context.background.wake()

    def _write(self, step: int) -> dict[str, Any]:
        """Write the dump unless it exists. Returns the data of its event."""
        path, ref = self._settings.path(step), self._journal.plan[step]
        if not self._exists(path, step, ref.digest):
            origin = Origin(
                step, ref.digest, self._journal.uuid, self._settings.model, self._settings.run_seed
            )
            payload = self._journal.batch_bytes(ref.batch_id)
            prompts = self._journal.prompts(ref.batch_id)
            codec = self._context.codec
            used = {image.digest for p in prompts.values() for image in codec.images(p["text"])}
            images = {digest: read_image(self._context.run.images, digest) for digest in used}
            dump = make_dump(origin, payload, prompts, codec)
            save_dump(path, replace(dump, images=images, record_files=self._records(dump.batch)))
        meta, samples, tokens = self._journal.batch_info(ref.batch_id)
        return {
            "path": str(path),
            "samples": samples,
            "tokens": tokens,
            "digest": ref.digest,
            "reward": meta.get("reward/mean"),
            "functions": {
                k: v
                for k, v in meta.items()
                if FUNCTION_METRIC.fullmatch(k) or SET_METRIC.fullmatch(k)
            },
        }

    def _records(self, batch: SealedBatch) -> dict[int, np.ndarray]:
        """The file of each group, which is the records of its samples in order."""
        groups = itertools.groupby(batch.record_places(), lambda place: place.group_id)
        return {
            group_id: np.frombuffer(self._journal.batch_records(batch.batch_id, [*own]), np.uint8)
            for group_id, own in groups
        }

    def _exists(self, path: Path, step: int, digest: str) -> bool:
        try:
            return check_dump(path, step, self._settings.model).digest == digest
        except DumpInvalid:  # missing, or from another run
            return False
