"""Train-only: batches come from rollout dumps, nothing is generated."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.config.derived.debug_mode import dump_path
from torchtitan_rl_ft.journal.dump_files import DumpInvalid, read_head
from torchtitan_rl_ft.journal.errors import JournalStateError
from torchtitan_rl_ft.journal.ledger import Ledger
from torchtitan_rl_ft.models.images.packs import SUFFIX, write_pack
from torchtitan_rl_ft.rollout.background import Background
from torchtitan_rl_ft.rollout.dumps import KIND, ModelIdentity, check_dump, load_dump
from torchtitan_rl_ft.rollout.sealing import LossNorm
from torchtitan_rl_ft.rollout.subsampling import subsample

AHEAD = 2
"""The number of batches sealed ahead of the last commit."""


@dataclass(frozen=True)
class DumpSource:
    """The dumps to train on, and the share of each to use."""

    template: str
    run_folder: Path
    total_steps: int
    share: float
    seed: int
    loss_norm: LossNorm
    seq_len: int
    teacher: bool = False
    context_parallel: bool = False

    def path(self, step: int) -> Path:
        return dump_path(self.template, self.run_folder, step)

    def check(self, model: ModelIdentity) -> None:
        """Check that every step has a dump, all from one run and for this model, with samples that
        fit `seq_len`. Contents are checked on loading. Raises DumpInvalid."""
        journals = set()
        for step in range(1, self.total_steps + 1):
            if not self.path(step).exists():
                raise DumpInvalid(
                    f"there is no dump {self.path(step)} for step {step} of {self.total_steps}: "
                    "set rollout.load_debug_rollout_data to the dumps' template"
                    + (f", or training.steps to {step - 1}" if step > 1 else "")
                )
            origin = check_dump(self.path(step), step, model, self.seq_len, self.teacher)
            if self.context_parallel and read_head(self.path(step), KIND).get("images"):
                raise DumpInvalid(
                    f"{self.path(step)} has images, which do not work with context parallelism: "
                    "set parallelism.context_parallel_degree = 1"
                )
            journals.add(origin.journal)
            if len(journals) > 1:
                raise DumpInvalid(f"{self.path(step)} is from another run than {self.path(1)}")


class DumpReplay:
    """Seals dumped batches for the trainers until all steps are committed."""

    def __init__(self, ledger: Ledger, source: DumpSource, events: EventSink) -> None:
        self._ledger, self._journal = ledger, ledger.journal
        self._source, self._events = source, events
        self._background = Background()
        self._draining: str | None = None
        self._journal.on_change(self._background.wake)

    def drain(self, reason: str) -> None:
        """End the run as drained, now."""
        self._draining = self._draining or reason
        self._background.wake()

    def status(self) -> dict[str, Any]:
        return {
            "phase": "replay",
            "step": self._journal.tip.step,
            "total_steps": self._source.total_steps,
            "sealed_ahead": self._journal.sealed_ahead,
            "draining": self._draining,
            "counts": self._journal.counts(),
        }

    async def run(self) -> None:
        """Run until the ledger has an outcome. Raises DumpInvalid, JournalError."""
        ev.emit(self._events, ev.Phase, phase="replay", step=self._journal.tip.step)
        total = self._source.total_steps
        while self._ledger.outcome is None:
            planned = len(self._journal.plan)
            if self._draining is not None:
                self._ledger.set_outcome("drained", self._draining)
            elif self._journal.tip.step >= total:
                self._ledger.set_outcome("done", f"all {total} steps are committed")
            elif planned < min(total, self._journal.tip.step + AHEAD):
                await self._seal(planned + 1)
            else:
                await self._background.wait()

    def _store_images(self, step: int, images: Iterable[bytes]) -> None:
        """A step's pack stays as long as its batch, which a restarted trainer may train again."""
        folder = RunFolder(self._source.run_folder).images
        write_pack(folder / f"dump-{step}{SUFFIX}", images)
        for path in glob(folder, f"dump-*{SUFFIX}"):
            if int(path.stem.removeprefix("dump-")) <= self._journal.freed_through:
                path.unlink(missing_ok=True)

    async def _seal(self, step: int) -> None:
        source = self._source
        dump = await asyncio.to_thread(load_dump, source.path(step))
        if dump.images:
            await asyncio.to_thread(self._store_images, step, dump.images.values())
        batch = await asyncio.to_thread(
            subsample,
            dump.batch,
            source.share,
            seed=source.seed,
            step=step,
            loss_norm=source.loss_norm,
        )
        for group_id, file in {(p.group_id, p.file) for p in batch.record_places()}:
            data = dump.record_files[group_id].data
            await asyncio.to_thread(self._journal.record_files.copy_in, group_id, file, data)
        written = await asyncio.to_thread(
            self._journal.write_batch, batch.streamed(), batch.batch_id
        )
        prompts = {i: p for i, p in dump.prompts.items() if i in written.group_ids}
        try:
            self._journal.import_batch(written, prompts)
        except JournalStateError as e:
            raise DumpInvalid(
                f"{source.path(step)} is from another run than the dumps before it: {e}"
            ) from e
