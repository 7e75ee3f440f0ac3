"""Has the trainers export the policy that they hold. No weights pass through this role, unless the
export is a link to storage that the trainers cannot reach.

    rollout                                 one trainer group
    creates .export.unfinished/ID  ------>  all ranks write and sync their parts of the files
    adds the record                <------  reports
    swaps the folder with export/

Each attempt has a folder of its own, and only rollout renames it. A writer that was given up and
comes back therefore cannot reach the export.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.config.derived.published import exported_dtype, narrowed, trained_dtype
from torchtitan_rl_ft.export.writer import ExportError, adopt_export, check_target
from torchtitan_rl_ft.files import finish_replacing
from torchtitan_rl_ft.journal.export_duty import ExportDuty, Unfinished
from torchtitan_rl_ft.journal.messages import ExportOrder, ExportResult
from torchtitan_rl_ft.liveness.progress import SYNC_BYTES, SyncingWriter
from torchtitan_rl_ft.rollout.evaluation.served_export import export_served
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy
from torchtitan_rl_ft.storage.listing import glob
from torchtitan_rl_ft.storage.pause import patiently
from torchtitan_rl_ft.version import Version

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

MAX_LOST_WRITERS = 3


class PolicyExporter:
    """The trainers must not advance during an export. If they lose its weights, it waits until it
    is cancelled or its time is up."""

    def __init__(self, job: Resolved, duty: ExportDuty) -> None:
        self._job = job
        self._duty = duty
        self._patience_s = job.sections.recovery.batch_wait_timeout_s

    async def export(
        self, policy: ServedPolicy, target: Path, extra: Mapping[str, Any], *, adapter: bool = False
    ) -> None:
        """Write `policy`, or only its LoRA `adapter`, to `target`, with `extra` in its record.
        Raises ExportError."""
        step = policy.version.step
        lost = 0
        record = {**extra, "run": str(self._job.run_folder.path)}
        if not adapter:
            record["version"] = policy.number
        record |= policy.version.to_json()
        while lost < MAX_LOST_WRITERS:
            try:
                end = await self._attempt(policy.version, target, record, adapter)
            except OSError as e:
                raise ExportError(f"cannot export to {target}: {e}") from e
            if end is None:
                return
            if end is Unfinished.OWN_TRAINER and adapter:
                raise ExportError(f"cannot export the adapter of step {step}: no trainer writes it")
            if end is Unfinished.OWN_TRAINER:
                return await export_served(self._job, policy.version, target, record)
            if end is Unfinished.NOT_TAKEN:
                raise ExportError(
                    f"cannot export step {step}: no trainer group with its weights came within "
                    f"recovery.batch_wait_timeout_s = {self._patience_s:g}"
                )
            if end is Unfinished.WRITER_LOST:
                lost += 1
        raise ExportError(f"cannot export step {step}: {lost} trainer groups were lost writing it")

    async def _attempt(
        self, version: Version, target: Path, record: Mapping[str, Any], adapter: bool
    ) -> Unfinished | None:
        """Returns None once the export is in place. Raises ExportError, OSError."""
        folder = await asyncio.to_thread(patiently, target, lambda: _new_folder(target))
        try:
            result = await self._order(folder, version, adapter)
            unreachable = isinstance(result, ExportResult) and str(folder) in result.error
            if unreachable and target.is_symlink():
                result = await self._order_and_copy(target, folder, version, adapter)
            if isinstance(result, Unfinished):
                return result
            if result.error:
                raise ExportError(f"cannot export to {target}: {result.error}")
            dtype = "float32" if adapter else exported_dtype(self._job)
            record = record if adapter else {**record, **self._origin(result)}
            await asyncio.to_thread(adopt_export, folder, target, dtype, record)
            return None
        finally:
            await asyncio.to_thread(_discard, folder)

    async def _order(
        self, folder: Path, version: Version, adapter: bool
    ) -> ExportResult | Unfinished:
        return await self._duty.ask(ExportOrder(str(folder), adapter), version, self._patience_s)

    async def _order_and_copy(
        self, link: Path, folder: Path, version: Version, adapter: bool
    ) -> ExportResult | Unfinished:
        """Fill `folder` by way of the run folder. `link` may name a disk of the head alone."""
        staged = await asyncio.to_thread(patiently, link, lambda: _new_folder(_stage(link)))
        try:
            result = await self._order(staged, version, adapter)
            if isinstance(result, ExportResult) and not result.error:
                await asyncio.to_thread(patiently, folder, lambda: _copy(staged, folder))
            return result
        finally:
            await asyncio.to_thread(_discard, staged)

    def _origin(self, result: ExportResult) -> dict[str, str]:
        """The record's fields that describe a whole model's weights."""
        origin = {"published_dtype": narrowed(trained_dtype(self._job), result.engine_dtype)}
        if self._job.sections.lora.enabled:
            origin["source"] = "adapter"
        return origin


def remove_unfinished(target: Path) -> None:
    """Undo what killed attempts to export to `target` have left. Raises OSError."""
    finish_replacing(target)
    for place in (target, _stage(target)):
        for folder in glob(_unfinished(place), "*"):
            _discard(folder)


def _stage(target: Path) -> Path:
    """Stands for `target` in the run folder, if that is a link."""
    return target.with_name(f"{target.name}-staged")


def _new_folder(target: Path) -> Path:
    check_target(target)
    remove_unfinished(target)
    folder = _unfinished(target) / secrets.token_hex(4)
    folder.mkdir(parents=True)
    return folder


def _copy(source: Path, target: Path) -> None:
    """Copy a folder's content, and report progress, so that the trainers keep waiting."""
    for path in source.iterdir():
        if path.is_dir():
            (target / path.name).mkdir(exist_ok=True)
            _copy(path, target / path.name)
            continue
        with path.open("rb") as old, (target / path.name).open("wb") as new:
            shutil.copyfileobj(old, SyncingWriter(new), SYNC_BYTES)


def _discard(folder: Path) -> None:
    """The rename comes first, because the thread of a cancelled attempt may be putting its folder
    in place. It then gets all files or none."""
    with contextlib.suppress(OSError):  # it has become the export, or the next attempt removes it
        shutil.rmtree(folder.rename(f"{folder}-discarded"))
    with contextlib.suppress(OSError):
        folder.parent.rmdir()


def _unfinished(target: Path) -> Path:
    """The folder of the attempts. It is beside the place that a symbolic link names."""
    target = target.resolve()
    return target.with_name(f".{target.name}.unfinished")
