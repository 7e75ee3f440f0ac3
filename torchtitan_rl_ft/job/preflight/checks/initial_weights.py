"""Checks of the checkpoint that a run starts from."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from torchtitan_rl_ft.config.derived.model_folder import source_folder
from torchtitan_rl_ft.config.derived.start_state import has_checkpoint, holds_run
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.journal.checkpoints import INDEX, MARKER, finder, flaw
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.weights.initial_checkpoint import HF_KEY, KEY, InitialCheckpoint

LISTED = 10


def exists(start: Start) -> Iterator[Finding]:
    """Refuse a job that still needs its initial checkpoint, if that is missing, damaged or
    replaced.

    A run needs it until its first save, and for as long as it is the KL reference.
    """
    job, rl = start.job, start.job.sections.rl
    if start.downloads or not start.plan.trains or start.role not in (None, "trainer"):
        return
    saved = holds_run(job) and has_checkpoint(job)
    recorded = InitialCheckpoint.of_run(job) if holds_run(job) else None
    if recorded:
        is_reference = rl.kl_coef and not rl.kl_reference
        if (is_reference or not saved) and not recorded.is_in_place():
            other = ". It is the KL reference, unless rl.kl_reference names another"
            yield refusal(recorded.lost() + (other if saved else ""))
    elif not saved:
        named = InitialCheckpoint.named_by(job)
        why = _problem(named) if named else ""
        if why:
            yield refusal(f"{job.where(KEY)}: {why}")


def fits(start: Start) -> Iterator[Finding]:
    """Compare the tensors of a job's checkpoint with the model's."""
    job, named = start.job, InitialCheckpoint.named_by(start.job)
    if not (named and start.plan.trains and Path(named.path, MARKER).exists()) or holds_run(job):
        return
    try:
        architecture = read_architecture(source_folder(job))
    except ModelConfigError:  # the model is not on this host yet
        return
    from torchtitan_rl_ft.weights.export.dcp import checkpoint_weights  # imports torch
    from torchtitan_rl_ft.weights.export.writer import ExportError

    try:
        checkpoint_weights(Path(named.path), architecture)
    except ExportError as e:
        yield refusal(
            f"{job.where(KEY)}: {e}. Name the model of its run in model.hf_assets_path. If that "
            "run has trained a LoRA adapter, start from its export instead"
        )


def _problem(named: InitialCheckpoint) -> str:
    """Say why the named folder is no whole checkpoint of the named format, or return ""."""
    path = Path(named.path)
    is_distributed, is_hf = os.path.isfile(path / INDEX), any(path.glob("*.safetensors"))
    has_named_format = is_hf if named.in_hf else is_distributed
    if has_named_format:
        ours = (c for c in finder(path.parent)() if c.name == path.name and c.token)
        why = next((flaw(path, c.step, c.ref.token) for c in ours), None)
        return f"the checkpoint is damaged ({why}). {_choices(path)}" if why else ""
    if is_distributed:
        return f"it is no Hugging Face folder; remove {HF_KEY}"
    if is_hf:
        return f"it is a Hugging Face folder; name it in model.hf_assets_path, or set {HF_KEY}"
    what = "it is no checkpoint" if os.path.exists(path) else "there is no such folder"
    return f"{what}. {_choices(path)}"


def _choices(path: Path) -> str:
    """The complete checkpoints in or beside the nearest folder that exists, which may be a run."""
    near = next(each for each in (path.absolute(), *path.absolute().parents) if os.path.isdir(each))
    for folder in (near, near / "checkpoint", near.parent):
        found = sorted(finder(folder)(), key=lambda c: c.step) if os.access(folder, os.R_OK) else []
        names = [c.name for c in found if not flaw(Path(c.path), c.step, c.ref.token)]
        if names:
            more = f"{len(names) - LISTED} earlier ones, " if len(names) > LISTED else ""
            return f"Name one of the checkpoints in {folder}: {more}{', '.join(names[-LISTED:])}"
    return f"{near} holds no complete checkpoint; name a folder like RUN/checkpoint/step-N-ID"
