"""Estimates what a job keeps on disk at its peak."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config.derived.lora import initial_copy
from torchtitan_rl_ft.config.derived.published import ITEM_BYTES, exported_dtype
from torchtitan_rl_ft.config.derived.retention import limited_by_disk
from torchtitan_rl_ft.config.derived.start_state import CHECKPOINT_MARKER
from torchtitan_rl_ft.config.derived.windows import groups_per_batch
from torchtitan_rl_ft.config.loading.automatic import on_gpus
from torchtitan_rl_ft.config.planning import record_memory
from torchtitan_rl_ft.config.planning.concurrency import training_groups
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.shared_memory import VERSIONS_HELD, published_dtype
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import ModelSize

CHECKPOINTS = "checkpoints"
BATCH_BYTES_PER_TOKEN = 17
TEXT_BYTES_PER_TOKEN, BYTES_PER_RESPONSE = 4, 300
THUMBNAIL_BYTES_PER_STEP = 640 << 10
SAVES_BY_TIME = 2  # the journal's NEWEST_KEPT, which this layer cannot import


@dataclass(frozen=True)
class DiskUse:
    """Sizes are in bytes, and include what `folder` holds already."""

    name: str
    folder: Path
    most: int
    least: int = 0
    """With less room, a save is certain to fail."""


def disk_uses(job: Resolved, model: ModelSize) -> Iterator[DiskUse]:
    """Yield what the job stores. Its checkpoints come first, if it saves any."""
    run, export = job.run_folder, job.sections.export
    plan = JobPlan.of(job.sections)
    saves = job.get("checkpoint.enable") and not job.get("checkpoint.load_only")
    if saves and plan.trains:
        yield _checkpoints(job, model)
    if model.image_bytes:
        yield DiskUse("images", run.images, model.image_bytes)
    if job.sections.lora.adapter_path:
        yield DiskUse("initial adapter", initial_copy(job), 4 * model.adapter)
    if not plan.publishes:
        return
    exported = model.published * ITEM_BYTES[exported_dtype(job)] + 4 * model.adapter
    if export.final:
        yield DiskUse("export", run.export, exported)
    if export.best:  # the next is written before the last is removed
        yield DiskUse("best export", run.export_best, 2 * exported)
    published = published_dtype(job, on_cpu=not on_gpus(job.values))
    on_disk = 0 if plan.publishes_to_memory else VERSIONS_HELD
    yield DiskUse("versions", run.weights, on_disk * model.published * ITEM_BYTES[published])
    if model.adapter:
        yield DiskUse("adapters", run.adapters, (VERSIONS_HELD + 1) * 4 * model.adapter)
    yield DiskUse("batches", run.journal, _batch_bytes(job, saves))
    group = record_memory.group_bytes(job, model)
    if group:
        # A group has them twice for a moment: in the file of its partial samples, and in its own.
        groups = _kept_groups(job, saves) + training_groups(job)
        yield DiskUse("token records", run.journal, groups * group)
    yield DiskUse("responses", run.responses, _response_bytes(job, bool(model.image_bytes)))


def _checkpoints(job: Resolved, model: ModelSize) -> DiskUse:
    """The oldest is removed only after the newest is complete."""
    folder = job.run_folder.path / job.get("checkpoint.folder")
    steps, interval = job.get("training.steps"), job.get("checkpoint.interval")
    keep, recovery = job.get("checkpoint.keep_latest_k"), job.sections.recovery
    saved = _saved(folder)
    start = max(saved, default=0)
    if start >= steps:
        return DiskUse(CHECKPOINTS, folder, 0)
    before_last = sum(not by_time for by_time in saved.values())
    before_last += (steps - 1) // interval - start // interval
    whole_last = not (recovery.disable_last_saving or job.get("checkpoint.last_save_model_only"))
    # A job that keeps all its checkpoints may be stopped, or pruned by hand.
    fewest = min(before_last + whole_last, (keep or 1) + 1)
    regular, timed = keep, 0
    if recovery.checkpoint_interval_in_mins or any(saved.values()):
        regular, timed = (0, keep) if limited_by_disk(job) else (keep, SAVES_BY_TIME)
    kept = min(before_last, regular + _lasting(job, saved, regular)) if keep else before_last
    if timed:  # any step may be saved
        before_last = len(saved) + steps - 1 - start
        kept = min(before_last, kept + timed)
    count = kept + 1
    if job.get("checkpoint.mirror"):  # a slow upload keeps one that would have been removed
        count = min(count, before_last) + 1

    smallest, usual = checkpoint_bytes(job, model)
    most = count * usual
    if job.get("checkpoint.last_save_in_hf"):
        most += model.published * ITEM_BYTES[job.get("checkpoint.export_dtype")]
    return DiskUse(CHECKPOINTS, folder, most, fewest * smallest)


def _saved(folder: Path) -> dict[int, bool]:
    """Return whether each step that has a checkpoint was saved only by time."""
    found = {}
    for marker in folder.glob(f"step-*/{CHECKPOINT_MARKER}"):
        step = marker.parent.name.split("-")[1]
        if step.isdecimal():
            found[int(step)] = False
            with contextlib.suppress(OSError, ValueError, AttributeError):  # the ledger reports it
                found[int(step)] = json.loads(marker.read_bytes()).get("by_time") is True
    return found


def _lasting(job: Resolved, saved: Collection[int], newest: int) -> int:
    """Count the checkpoints that stay for rollbacks, besides the `newest` regular ones. Those of
    earlier jobs stay too, whatever this job's keys say."""
    freed = StoredRun(job.run_folder.journal).freed_through() if saved else 0
    earlier = [step for step in saved if step < freed]
    interval, every = (
        job.get("checkpoint.interval"),
        job.sections.recovery.keep_every_nth_checkpoint,
    )
    if not every:
        return len(earlier)
    last = (job.get("training.steps") - 1) // interval - newest
    return len(earlier) + max(0, last // every - max(earlier, default=0) // (every * interval))


def checkpoint_bytes(job: Resolved, model: ModelSize) -> tuple[int, int]:
    """The least and the most that one checkpoint takes."""
    trained = model.adapter or model.parameters
    weight = 4 if model.adapter else ITEM_BYTES[job.get("training.dtype")]
    moment = 2 if job.get("optimizer.implementation") == "fused_opt_states_bf16" else weight
    moments = 2 * moment * job.sections.recovery.save_optimizer
    all_adam = job.get("optimizer.name") in ("Adam", "AdamW") and not job.get(
        "optimizer.param_groups"
    )
    outer = weight * (job.sections.fault_tolerance.semi_sync_method == "diloco")
    return trained * (weight + moments * all_adam), trained * (weight + moments + outer)


def _response_bytes(job: Resolved, has_images: bool) -> int:
    rl, rollout = job.sections.rl, job.sections.rollout
    groups = job.get("training.steps") * groups_per_batch(rl, job.sections.fault_tolerance)
    text = TEXT_BYTES_PER_TOKEN * (rollout.max_prompt_tokens + rollout.max_response_tokens)
    limit = job.sections.observability.responses_mb * 2**20
    thumbnails = has_images * job.get("training.steps") * THUMBNAIL_BYTES_PER_STEP
    texts = groups * rl.samples_per_prompt * (BYTES_PER_RESPONSE + text)
    return int(min(limit, texts + thumbnails))


def _kept_groups(job: Resolved, saves: bool) -> int:
    """The journal keeps the batches since the oldest checkpoint."""
    rl, steps = job.sections.rl, job.get("training.steps")
    kept = saves * job.get("checkpoint.keep_latest_k") * job.get("checkpoint.interval")
    batches = min(steps, (kept or steps) + 2 + rl.max_policy_age)
    return batches * groups_per_batch(rl, job.sections.fault_tolerance)


def _batch_bytes(job: Resolved, saves: bool) -> int:
    """Here every sample is of the greatest length."""
    rl, rollout = job.sections.rl, job.sections.rollout
    tokens = rollout.max_prompt_tokens + rollout.max_response_tokens
    token_bytes = BATCH_BYTES_PER_TOKEN + 4 * bool(rl.teacher)
    return _kept_groups(job, saves) * rl.samples_per_prompt * tokens * token_bytes
