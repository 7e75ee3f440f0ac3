"""Keys that are set but have no effect, given the job's other keys."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.preflight.rules.job import CheckedJob

REQUIRES = {
    "recovery.exit_on_missing_checkpoint": "recovery.auto_continue_train",
    "recovery.autoresume_file": "recovery.adlr_autoresume",
    "recovery.phase_timeouts": "recovery.enable_ft_package",
    "recovery.calc_ft_timeouts": "recovery.enable_ft_package",
    "rollout.keep_serving": "rollout.retain_ttl",
    "chaos.mtbf_s": "chaos.mtbf_faults",
}
"""It is an error to turn on the first key while the second is false, 0 or empty."""

_SEMI_SYNC_KEYS = (
    *("sync_steps", "should_quantize", "fragment_sync_delay", "fragment_update_alpha"),
    *("module_fqns_per_model_fragment", "num_fragments", "outer_lr", "outer_momentum"),
)
_OWN_ENGINE_KEYS = (
    *("engine_args", "engine_python", "engine_start_timeout_s", "engine_max_restarts"),
    *("engine_restart_window_s", "refill_start"),
)
_ACTIVATION_KEYS = {
    "force_recompute_mm_shapes_by_fqns": ("selective",),
    "memory_budget": ("memory_budget",),
    "visualize_memory_budget_pareto": ("memory_budget",),
    "preserve_rng_state": ("selective", "full"),
    "determinism_check": ("selective", "full"),
    "debug": ("selective", "full"),
}
"""Keys of [activation_checkpoint], and the modes that read them."""

Unused = tuple[str, Iterable[str], str]
"""A section, its unused keys, and the `section.key` whose value makes them unused."""


def problems(job: CheckedJob) -> Iterator[str]:
    for path, needed in REQUIRES.items():
        if job.resolved.get(path) and not job.resolved.get(needed):
            yield _message(job, path, needed)
    yield from _messages(job, _options_of_other_modes(job), changed=True)


def warnings(job: CheckedJob) -> Iterator[str]:
    yield from _messages(job, _options_of_other_modes(job), changed=False)
    yield from _messages(job, _switched_off(job), changed=True)


def _messages(job: CheckedJob, unused: Iterable[Unused], *, changed: bool) -> Iterator[str]:
    """Report the keys that the user set. `changed` selects those that differ from their default."""
    resolved = job.resolved
    for section, keys, cause in unused:
        for path in (f"{section}.{key}" for key in keys):
            differs = resolved.get(path) != load_schema().find(path).default
            if resolved.given(path) and differs == changed:
                yield _message(job, path, cause)


def _message(job: CheckedJob, path: str, cause: str) -> str:
    return f"{job.resolved.where(path)} has no effect with {job.resolved.where(cause)}"


def _options_of_other_modes(job: CheckedJob) -> Iterator[Unused]:
    """Changing one of these is an error, because the user expects a mode that is not selected."""
    sections = job.resolved.sections
    ft, method = sections.fault_tolerance, "fault_tolerance.semi_sync_method"
    if ft.enable and ft.semi_sync_method is None:
        yield "fault_tolerance", _SEMI_SYNC_KEYS, method
    if ft.semi_sync_method == "local_sgd":
        yield "fault_tolerance", ["outer_lr", "outer_momentum"], method
    if sections.recovery.standby != "spare":
        yield "recovery", ["standby_groups"], "recovery.standby"
    if sections.rl.mode != "semi_async":
        yield "rl", ["start_fraction"], "rl.mode"
    if sections.rl.kl_coef == 0:
        yield "rl", ["kl_reference"], "rl.kl_coef"
    if not sections.rollout.load_debug_rollout_data:
        yield "rollout", ["load_debug_rollout_data_subsample"], "rollout.load_debug_rollout_data"
    mode = job.resolved.get("activation_checkpoint.mode")
    keys = [key for key, modes in _ACTIVATION_KEYS.items() if mode not in modes]
    yield "activation_checkpoint", keys, "activation_checkpoint.mode"


def _switched_off(job: CheckedJob) -> Iterator[Unused]:
    """These only warn, so that one flag can switch a feature off in an unchanged file."""
    sections, schema = job.resolved.sections, load_schema().sections
    rollout = sections.rollout
    if not sections.fault_tolerance.enable:
        yield "fault_tolerance", schema["fault_tolerance"].keys, "fault_tolerance.enable"
    if rollout.weight_transport == "disk":
        yield "weights", schema["weights"].keys, "rollout.weight_transport"
    if rollout.external_urls and not (rollout.engines or rollout.groups):
        yield "rollout", _OWN_ENGINE_KEYS, "rollout.engines"
    if debug_mode(rollout) is DebugMode.TRAIN_ONLY:
        yield "rollout", ["save_debug_rollout_data"], "rollout.debug_mode"
    if debug_mode(rollout) is DebugMode.ROLLOUT_ONLY:
        yield "rollout", ["save_debug_train_data"], "rollout.debug_mode"
    if sections.rl.loss_function and sections.rl.loss != "gspo":
        yield "rl", ["loss"], "rl.loss_function"
    if sections.rl.advantage_function:
        yield "rl", ["advantage_norm"], "rl.advantage_function"
    if not sections.rl.overlong_buffer_tokens:
        yield "rl", ["overlong_penalty"], "rl.overlong_buffer_tokens"
    if not sections.rl.clips:
        yield "rl", ["clip_ratio_low", "clip_ratio_high"], "rl.updates_per_batch"
    elif sections.rl.loss == "cispo" and sections.rl.clip_against == "engine":
        yield "rl", ["ratio_cap"], "rl.loss"
    if not sections.chaos.enable:
        yield "chaos", ["faults", "mtbf_s", "replay"], "chaos.enable"
    if not sections.chaos.mtbf_s:
        yield "chaos", ["mtbf_faults"], "chaos.mtbf_s"
