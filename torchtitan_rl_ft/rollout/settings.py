"""Reads the tokenizer and the dump settings from a job's configuration."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.derived.model_folder import model_errors, model_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.models.tokenizer import stored_tokenizer
from torchtitan_rl_ft.rollout.dump_writer import DumpSettings
from torchtitan_rl_ft.rollout.dumps import ModelIdentity
from torchtitan_rl_ft.rollout.replay import DumpSource
from torchtitan_rl_ft.rollout.sealing import loss_norm_of
from torchtitan_rl_ft.task.chat.codec import Codec

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved


def load_codec(resolved: Resolved, folder: Path) -> Codec:
    """`folder` holds the job's model. Raises ConfigError."""
    rollout = resolved.sections.rollout
    with model_errors(resolved):
        codec = Codec.of(folder, rollout.stop_token_ids, rollout.stop_strings)
    return replace(codec, max_image_pixels=resolved.sections.data.max_image_pixels)


def model_identity(resolved: Resolved, folder: Path | None = None) -> ModelIdentity:
    """Identify the job's model, or its preview in `folder`. Raises ConfigError."""
    path = folder or model_folder(resolved)
    with model_errors(resolved):
        tokenizer = stored_tokenizer(path)
    try:
        return ModelIdentity.of(path, tokenizer)
    except (OSError, ValueError, KeyError) as e:
        raise ConfigError(
            f"{path / 'config.json'} is not a valid model configuration: {type(e).__name__}: {e}"
        ) from e


def dump_settings(resolved: Resolved) -> DumpSettings | None:
    """None if the job writes no dumps. Raises ConfigError."""
    rollout = resolved.sections.rollout
    if not rollout.save_debug_rollout_data:
        return None
    return DumpSettings(
        template=rollout.save_debug_rollout_data,
        run_folder=resolved.run_folder.path,
        model=model_identity(resolved),
        run_seed=resolved.sections.rl.seed,
        required=not JobPlan.of(resolved.sections).trains,
    )


def dump_source(resolved: Resolved) -> DumpSource:
    rl, rollout = resolved.sections.rl, resolved.sections.rollout
    return DumpSource(
        template=rollout.load_debug_rollout_data,
        run_folder=resolved.run_folder.path,
        total_steps=int(resolved.get("training.steps")),
        share=rollout.load_debug_rollout_data_subsample,
        seed=rl.seed,
        loss_norm=loss_norm_of(rl, rollout),
        seq_len=int(resolved.get("training.seq_len")),
        teacher=bool(rl.teacher),
        context_parallel=resolved.get("parallelism.context_parallel_degree") > 1,
    )
