"""The checkpoints that a journal needs, and the debug modes with their dumps."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.debug_mode import (
    DebugMode,
    dump_path,
    journaling,
    template_problem,
)
from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.job.preflight.findings import Finding
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

CHECKPOINT_STATES = ("model", "optimizer", "lr_scheduler", "train_state", "rng")
"""The parts of a checkpoint. The position in the data is stored in the journal instead."""

SAVE, LOAD = "rollout.save_debug_rollout_data", "rollout.load_debug_rollout_data"
TRAIN, MODE = "rollout.save_debug_train_data", "rollout.debug_mode"


def saved_optimizer(job: CheckedJob) -> Iterator[Finding]:
    """Refuse checkpoints without the optimizer, unless it has no state."""
    if not job.resolved.sections.recovery.save_optimizer and not _stateless_optimizer(job):
        groups = "optimizer.param_groups"
        yield job.broken(
            "this optimizer keeps state, so checkpoints must include it (only SGD without momentum "
            "has none)",
            "recovery.save_optimizer",
            groups if job.resolved.get(groups) else "optimizer.name",
        )


def resumable(job: CheckedJob) -> Iterator[Finding]:
    """A journal needs checkpoints from which training can resume exactly."""
    excluded = job.resolved.get("checkpoint.exclude_from_loading")
    for name in excluded:
        if name not in CHECKPOINT_STATES:
            yield job.broken(
                f"a checkpoint holds {', '.join(CHECKPOINT_STATES)}, not {name!r}"
                f"{near_miss(name, CHECKPOINT_STATES)}",
                "checkpoint.exclude_from_loading",
            )
    if not journaling(job.resolved.sections.rollout):
        return
    for key, wanted, why in (
        ("enable", True, "the journal needs checkpoints to resume from"),
        ("load_only", False, "the journal needs checkpoints to resume from"),
        ("create_seed_checkpoint", False, "create a seed checkpoint in a job without a journal"),
    ):
        if job.resolved.get(f"checkpoint.{key}") is not wanted:
            yield job.broken(why, f"checkpoint.{key}", "rollout.journal")
    model_only = "checkpoint.last_save_model_only"
    # With last_save_in_hf, the model is written beside a full checkpoint.
    if job.resolved.get(model_only) and not job.resolved.get("checkpoint.last_save_in_hf"):
        why = "the last checkpoint would lack the optimizer's state"
        yield job.broken(why, model_only, "rollout.journal")
    stateless = {"optimizer"} if _stateless_optimizer(job) else set()
    for name in CHECKPOINT_STATES:
        if name in excluded and name not in stateless:
            yield job.broken(
                f"resuming with a journal needs the whole checkpoint, including {name!r}",
                "checkpoint.exclude_from_loading",
                "rollout.journal",
            )


def _stateless_optimizer(job: CheckedJob) -> bool:
    """Plain gradient descent keeps nothing between steps."""
    get = job.resolved.get
    groups = get("optimizer.param_groups") or [{"optimizer_name": get("optimizer.name")}]
    return all(
        g["optimizer_name"] == "SGD" and not g.get("optimizer_kwargs", {}).get("momentum")
        for g in groups
    )


def dump_files(job: CheckedJob) -> Iterator[Finding]:
    """Each path must give one file per step, and training dumps must not overwrite the others."""
    folder = job.resolved.run_folder.path
    found: dict[str, str] = {}
    for path in (SAVE, LOAD, TRAIN):
        template = job.resolved.get(path)
        if not template:
            continue
        problem = template_problem(template)
        if problem:
            yield job.broken(problem, path)
            continue
        file = str(dump_path(template, folder, 1))
        if path == TRAIN and file in found:
            yield job.broken("these dumps would use the same files", path, found[file])
        found[file] = path


def debug_modes(job: CheckedJob) -> Iterator[Finding]:
    """Check that a debug mode has the path of the dumps that it writes or reads."""
    rollout = job.resolved.sections.rollout
    if rollout.debug_mode == DebugMode.ROLLOUT_ONLY:
        if rollout.load_debug_rollout_data:
            yield job.broken("only train_only can load dumps", MODE, LOAD)
        elif not rollout.save_debug_rollout_data:
            yield job.broken("rollout_only needs a path for the dumps it writes", MODE, SAVE)
    if rollout.debug_mode == DebugMode.TRAIN_ONLY and not rollout.load_debug_rollout_data:
        yield job.broken("train_only needs the path of the dumps to train on", MODE, LOAD)
