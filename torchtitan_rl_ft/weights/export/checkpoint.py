"""`torchtitan export`: choose one of a run's checkpoints and export it."""

from __future__ import annotations

import logging
from pathlib import Path

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.base.stored_run import FILE_NAME as JOURNAL_FILE
from torchtitan_rl_ft.config.derived.lora import LoraRecord
from torchtitan_rl_ft.config.derived.model_folder import (
    metadata_folder,
    model_folder,
    provide_model,
)
from torchtitan_rl_ft.config.derived.published import configured_dtype
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.journal.checkpoints import (
    CheckpointDamaged,
    CheckpointFolder,
    CheckpointUnusable,
    Marker,
    damage,
    finder,
    read_marker,
    reading,
)
from torchtitan_rl_ft.journal.errors import JournalError
from torchtitan_rl_ft.journal.read_only import superseded_versions
from torchtitan_rl_ft.models.conversion import Conversion
from torchtitan_rl_ft.models.families import as_stored_in, read_architecture
from torchtitan_rl_ft.models.files import has_weights
from torchtitan_rl_ft.models.hf_config import ModelConfigError, config_digest, read_hf_config
from torchtitan_rl_ft.models.hub import HubModel
from torchtitan_rl_ft.weights.export.adapters import write_adapter
from torchtitan_rl_ft.weights.export.as_trained import UNCHANGED, AsTrained
from torchtitan_rl_ft.weights.export.card import model_card
from torchtitan_rl_ft.weights.export.writer import (
    ExportError,
    check_target,
    read_record,
    run_digest,
    write_export,
)
from torchtitan_rl_ft.weights.model_digest import DIGEST_FILE, weights_digest

logger = logging.getLogger(__name__)


def export_checkpoint(
    run: Path,
    out: Path,
    *,
    step: int | None = None,
    dtype: str | None = None,
    model: Path | None = None,
    adapter: bool = False,
    as_trained: bool = True,
) -> int:
    """Export the checkpoint of `step`, by default the newest intact one, and return its step.

    `model` is the initial model's folder, for a run that cannot find it. With `adapter`, a LoRA
    adapter is written instead of the merged model. Without `as_trained`, a full model gets
    neither the job's limit for images nor its stop tokens and strings. Raises ExportError.
    """
    try:
        job = _read_job(run)
        _check_out(out, job.run_folder)
        options = out, dtype, model, adapter, AsTrained.of(job) if as_trained else UNCHANGED
        *newer, oldest = _candidates(job, step)
        for found in newer:
            try:
                return _export(job, Path(found.path), *options)
            except CheckpointDamaged as e:
                logger.warning("%s; trying an earlier checkpoint", e)
        return _export(job, Path(oldest.path), *options)
    except (ConfigError, CheckpointDamaged, CheckpointUnusable, ModelConfigError, OSError) as e:
        raise ExportError(str(e)) from e


def _read_job(run: Path) -> Resolved:
    config = RunFolder(run).resolved_config
    if not config.is_file():
        raise ExportError(
            f"{run} is not a run folder (it has no {config.name}): name the job's job.dump_folder"
        )
    return Resolved.read(config, only_to_look=True)


def _check_out(out: Path, run: RunFolder) -> None:
    check_target(out)
    record = read_record(out)
    if record is None or run.path in out.resolve().parents:
        return
    owner = record.get("run_digest") or from_upgrade("exports:digest_of_run")(record)
    if owner != run_digest(run.path):
        raise ExportError(f"{out} holds the export of another run: remove it or name a new folder")


def _candidates(job: Resolved, step: int | None) -> list[CheckpointFolder]:
    """Checkpoints with a marker, newest first. Those of a superseded history are used only if
    `step` names them, and the current history has none."""
    folder = job.run_folder.path / job.get("checkpoint.folder")
    kept = [found for found in finder(folder)() if found.token is not None]
    if not kept:
        raise ExportError(
            f"{folder} holds no complete checkpoint: see checkpoint.enable and checkpoint.interval"
        )
    matching = [found for found in kept if step in (None, found.step)]
    if not matching:
        steps = ", ".join(map(str, sorted({found.step for found in kept})))
        raise ExportError(f"step {step} has no complete checkpoint; kept steps: {steps}")
    superseded = _superseded_versions(job.run_folder)
    current = [found for found in matching if (found.step, found.token) not in superseded]
    if not current and step is None:
        raise ExportError(
            f"the run was rewound past every checkpoint in {folder}: to export one all the same, "
            f"name it with --step {max(found.step for found in kept)}"
        )
    return sorted(current or matching, key=CheckpointFolder.recency, reverse=True)


def _superseded_versions(run: RunFolder) -> set[tuple[object, ...]]:
    try:
        return superseded_versions(run.journal)
    except JournalError as e:  # a lost journal must not keep the weights from being recovered
        if (run.journal / JOURNAL_FILE).exists():
            logger.warning("cannot tell whether the run was rewound past a checkpoint: %s", e)
        return set()


def _export(
    job: Resolved,
    path: Path,
    out: Path,
    dtype: str | None,
    model: Path | None,
    adapter: bool,
    as_trained: AsTrained,
) -> int:
    recorded = LoraRecord.read(job)
    if adapter and recorded is None:
        raise ExportError(f"{job.run_folder.path} trained no LoRA adapter: leave out --adapter")
    with reading(path):
        marker = _verify(path)
        metadata = _find_metadata(job, marker, model)
        run = run_digest(job.run_folder.path)
        record = {"run_digest": run, "step": marker.step, "token": marker.token}
        from torchtitan_rl_ft.weights.export import dcp  # imports torch

        if recorded is None:
            architecture = read_architecture(metadata)
            initial = find_base(job, model) if architecture.carried else None
            if initial:  # only its weights show the layout of the experts
                architecture = as_stored_in(initial, architecture)
            weights = dcp.checkpoint_weights(path, architecture, initial)
        else:
            factors = dcp.checkpoint_adapter(path, recorded.lora)
            if adapter:
                write_adapter(job, out, factors.in_peft_format(), record, dtype or "float32")
                return marker.step
            weights = factors.merge_folder(find_base(job, model), job.get("training.dtype"))
        dtype = dtype or configured_dtype(job)
        write_export(
            out,
            weights,
            metadata=metadata,
            dtype=dtype,
            record=record,
            as_trained=as_trained,
            max_shard_size_gb=job.sections.export.max_shard_size_gb,
            card=model_card(job, record),
        )
    return marker.step


def find_base(job: Resolved, given: Path | None = None) -> Path:
    """A checkpoint lacks the tensors that are not trained."""
    own = job.run_folder.model  # a mirror leaves out the weights of a hub model
    if not given and HubModel.installed_in(own) and not has_weights(own):
        provide_model(job)
    folder, digest = given or model_folder(job), (metadata_folder(job) / DIGEST_FILE).read_text()
    if not has_weights(folder) or weights_digest(folder) != digest:
        raise ExportError(
            f"{folder} does not hold the weights that the run started from: name the "
            "initial model's folder with --model"
        )
    return folder


def _verify(path: Path) -> Marker:
    try:
        marker = read_marker(path)
    except ValueError as e:
        raise CheckpointDamaged(f"checkpoint {path}: {e}") from e
    problem = damage(path, marker.files)
    if problem:
        raise CheckpointDamaged(f"checkpoint {path} is damaged: {problem}")
    return marker


def _find_metadata(job: Resolved, marker: Marker, given: Path | None) -> Path:
    """A folder with a tokenizer and the config.json that the checkpoint was trained with."""
    folders = [given] if given else [metadata_folder(job), job.run_folder.model, model_folder(job)]
    recorded = LoraRecord.read(job)
    own_files = (recorded and recorded.own_tokenizer) or job.sections.data.chat_template
    if given and (own_files or Conversion.of(given).needed):
        folders.insert(0, metadata_folder(job))  # the run did not use these files as they are
    for folder in folders:
        if all((folder / name).is_file() for name in ("config.json", "tokenizer.json")):
            hf = read_hf_config(folder)
            if config_digest(hf, job.sections.model.flavor) == marker.model:
                return folder
    named = given or job.sections.model.hf_assets_path or job.run_folder.model
    raise ExportError(
        f"{named} does not hold the config.json and tokenizer.json that step {marker.step} was "
        "trained with: name the initial model's folder with --model"
    )
