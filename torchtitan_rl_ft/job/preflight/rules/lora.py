"""Rules of the `[lora]` section."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from torchtitan_rl_ft.config.derived.converted_model import adapter_tokenizer
from torchtitan_rl_ft.config.derived.lora import PATH_KEY, job_lora
from torchtitan_rl_ft.config.derived.model_folder import KEY, preview_folder, source_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job.preflight.findings import Finding, mistake, refusal
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.peft import other_base, read_config

_REFUSED = {
    "checkpoint.initial_load_path": "name the base in model.hf_assets_path, and an adapter in "
    + PATH_KEY,
    "fault_tolerance.module_fqns_per_model_fragment": "use fault_tolerance.num_fragments",
}


def problems(job: CheckedJob) -> Iterator[Finding]:
    """Refuse the features that do not work with LoRA, and an adapter that does not fit the
    model."""
    resolved, section = job.resolved, job.resolved.sections.lora
    if not section.enabled:
        return
    cause = PATH_KEY if section.adapter_path else "lora.rank"
    for key, remedy in _REFUSED.items():
        if resolved.get(key):
            yield job.broken(f"LoRA does not work with {key}; {remedy}", key, cause)
    backend = "parallelism.spmd_backend"
    if resolved.get(backend) != "spmd_types":
        yield job.broken('LoRA needs the back end "spmd_types"', backend, cause)
    if job.plan.trains:
        yield from _misfits(job)
    elif section.adapter_path:
        rule = "only trainers apply an adapter; name a merged model in model.hf_assets_path"
        yield job.broken(rule, PATH_KEY, "rollout.debug_mode")


def mistakes(job: CheckedJob) -> Iterator[Finding]:
    """Find an initial adapter that was trained on another base model."""
    path = job.resolved.get(PATH_KEY)
    if path:
        with contextlib.suppress(ModelConfigError, OSError):  # `problems` reports these
            text = other_base(read_config(Path(path)), job.resolved.get(KEY))
            if text:
                yield mistake(f"{job.resolved.where(PATH_KEY)}: {text}", (PATH_KEY, KEY))


def _misfits(job: CheckedJob) -> Iterator[Finding]:
    """Compare the adapter with a local model. A hub model is compared with it when it is
    fetched."""
    resolved = job.resolved
    try:
        path = resolved.get(PATH_KEY)
        if path:
            read_config(Path(path))
    except (ModelConfigError, OSError) as e:
        yield refusal(f"{resolved.where(PATH_KEY)}: {e}")
        return
    # The rules of [model] report its own problems.
    with tempfile.TemporaryDirectory() as scratch, contextlib.suppress(ModelConfigError):
        tiny = not resolved.sections.model.hf_assets_path
        folder = preview_folder(resolved, Path(scratch)) if tiny else source_folder(resolved)
        try:
            adapter_tokenizer(resolved)
            job_lora(resolved, folder)
        except ConfigError as e:
            yield refusal(str(e))
