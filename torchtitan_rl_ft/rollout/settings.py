"""The settings of the rollout role's parts, from the job's configuration."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

from tokenizers import Tokenizer

from torchtitan_rl_ft.config.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.model_folder import model_folder
from torchtitan_rl_ft.config.windows import groups_per_batch
from torchtitan_rl_ft.events.log import EventLog
from torchtitan_rl_ft.models.hf_config import end_token_ids
from torchtitan_rl_ft.rollout import schedule
from torchtitan_rl_ft.rollout.dump_writer import DumpSettings
from torchtitan_rl_ft.rollout.dumps import ModelIdentity
from torchtitan_rl_ft.rollout.group_rollout import Sampling
from torchtitan_rl_ft.rollout.loop import LoopSettings
from torchtitan_rl_ft.rollout.replay import DumpSource
from torchtitan_rl_ft.rollout.starvation import Starvation

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved


def load_tokenizer(model_path: Path) -> Tokenizer:
    """Raises ConfigError."""
    file = model_path / "tokenizer.json"
    if not file.is_file():
        raise ConfigError(
            f"the model directory {model_path} has no tokenizer.json: put the model's tokenizer "
            "there (Hugging Face's fast format), or set model.hf_assets_path to a directory that "
            "has one"
        )
    try:
        return Tokenizer.from_file(str(file))
    except Exception as e:  # the library raises plain Exception
        raise ConfigError(f"{file} is not a tokenizer: {e}") from e


def loop_settings(resolved: Resolved) -> LoopSettings:
    rl, rollout = resolved.sections.rl, resolved.sections.rollout
    return LoopSettings(
        rules=schedule.Rules(
            mode=rl.mode,
            start_fraction=rl.start_fraction,
            max_policy_age=rl.max_policy_age,
            groups_per_step=groups_per_batch(rl, resolved.sections.fault_tolerance),
            total_steps=int(resolved.get("training.steps")),
        ),
        advantage_norm=rl.advantage_norm,
        loss_norm=rl.loss_norm,
        newest_version_only=rl.mask_off_policy_prefix,
        max_group_crashes=rl.max_prompt_failures,
        max_concurrent_groups=rollout.max_concurrent_groups,
        max_prompt_tokens=rollout.max_prompt_tokens,
        drain_timeout_s=rollout.request_timeout_s,
        final_policy_timeout_s=resolved.sections.recovery.batch_wait_timeout_s,
        trainers=debug_mode(rollout) is not DebugMode.ROLLOUT_ONLY,
    )


def model_identity(resolved: Resolved, tokenizer: Tokenizer) -> ModelIdentity:
    """Raises ConfigError."""
    path = model_folder(resolved)
    try:
        return ModelIdentity.of(path, tokenizer)
    except (OSError, ValueError, KeyError) as e:
        raise ConfigError(f"{path / 'config.json'} is no model's: {type(e).__name__}: {e}") from e


def dump_settings(resolved: Resolved, tokenizer: Tokenizer) -> DumpSettings | None:
    """None: nothing is dumped. Raises ConfigError."""
    rollout = resolved.sections.rollout
    if not rollout.save_debug_rollout_data:
        return None
    return DumpSettings(
        template=rollout.save_debug_rollout_data,
        run_folder=resolved.run_folder.path,
        model=model_identity(resolved, tokenizer),
        run_seed=resolved.sections.rl.seed,
        required=debug_mode(rollout) is DebugMode.ROLLOUT_ONLY,
    )


def dump_source(resolved: Resolved) -> DumpSource:
    rl, rollout = resolved.sections.rl, resolved.sections.rollout
    return DumpSource(
        template=rollout.load_debug_rollout_data,
        run_folder=resolved.run_folder.path,
        total_steps=int(resolved.get("training.steps")),
        share=rollout.load_debug_rollout_data_subsample,
        seed=rl.seed,
        loss_norm=rl.loss_norm,
        seq_len=int(resolved.get("training.seq_len")),
    )


def sampling_settings(resolved: Resolved) -> Sampling:
    rl, rollout = resolved.sections.rl, resolved.sections.rollout
    end_tokens = end_token_ids(model_folder(resolved))
    return Sampling(
        samples=rl.samples_per_prompt,
        params={
            "temperature": rollout.temperature,
            "top_p": rollout.top_p,
            "top_k": rollout.top_k,
            "max_new_tokens": rollout.max_response_tokens,
            "stop_token_ids": list(dict.fromkeys([*rollout.stop_token_ids, *end_tokens])),
        },
        run_seed=rl.seed,
        timeout_s=rollout.request_timeout_s,
        max_failures=rl.max_prompt_failures,
        partial_interval_tokens=resolved.sections.recovery.partial_interval_tokens,
        trace=resolved.sections.observability.trace_samples,
    )


def starvation_watch(resolved: Resolved, events: EventLog) -> Starvation:
    return Starvation(
        events,
        unavailable_limit_s=serving_limit_s(resolved),
        groups_per_step=groups_per_batch(resolved.sections.rl, resolved.sections.fault_tolerance),
        mono_s=time.monotonic,
        warn_silent_s=resolved.sections.rl.warn_silent_s,
        max_silent_s=resolved.sections.rl.max_silent_s,
        max_dropped_batches=resolved.sections.rl.max_dropped_batches,
        max_flat_batches=resolved.sections.rl.max_flat_batches,
    )


def serving_limit_s(resolved: Resolved) -> float:
    """Engines may have to start anew: serving is given the time for that."""
    return max(
        resolved.sections.recovery.batch_wait_timeout_s,
        resolved.sections.rollout.engine_start_timeout_s,
    )
