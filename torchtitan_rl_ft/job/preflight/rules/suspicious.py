"""Warnings about what a value that the user has set costs."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.planning import concurrency
from torchtitan_rl_ft.job.preflight.findings import Finding, warning
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob
from torchtitan_rl_ft.models.hub import is_hub_name


def warnings(job: CheckedJob) -> Iterator[Finding]:
    for rule in (_inputs, _learning, _loss, _fault_tolerance, _serving):
        yield from rule(job)


def _inputs(job: CheckedJob) -> Iterator[Finding]:
    """Warn of a job file without effect, and of a model that is not there yet."""
    file = job.resolved.sections.job.config_file
    if file and not any(origin.source is Source.FILE for origin in job.resolved.origins.values()):
        yield warning(f"{file} sets nothing: it is empty, or the command line overrides all of it")
    path = job.resolved.sections.model.hf_assets_path
    if path and not (job.starting or job.machine.exists(path) or is_hub_name(path)):
        yield job.warning("the model directory does not exist yet", "model.hf_assets_path")


def _learning(job: CheckedJob) -> Iterator[Finding]:
    """Warn of values that weaken or bias training."""
    sections = job.resolved.sections
    if job.resolved.origins["rl.groups_per_step"].lowered_from:
        yield job.warning("the batch is smaller than requested", "rl.groups_per_step")
    if not sections.recovery.check_for_nan_in_loss_and_grad:
        yield job.warning(
            "NaN or infinite gradients will be applied in every replica group",
            "recovery.check_for_nan_in_loss_and_grad",
        )
    if job.resolved.get("training.dtype") == "bfloat16" and not sections.lora.enabled:
        yield job.warning(
            "bfloat16 weights lose every update below about 0.3 % of their size, so at the usual "
            'learning rates the model barely learns; use "float32", or save memory with lora.rank',
            "training.dtype",
            "optimizer.lr",
        )
    if sections.rl.mode == "sync" and sections.rl.max_policy_age > 0:
        yield job.warning(
            "sync mode trains only on the newest policy's samples and ignores max_policy_age",
            "rl.mode",
            "rl.max_policy_age",
        )


def _loss(job: CheckedJob) -> Iterator[Finding]:
    """Warn of a loss that differs from others only in a clip which this job never applies."""
    rl = job.resolved.sections.rl
    if not (rl.clips or rl.loss_function) and rl.loss != "grpo":
        yield job.warning(
            "with one update per batch, the loss gets a ratio of 1 and clips nothing "
            "(docs/reference/updates.md)",
            "rl.loss",
            "rl.updates_per_batch",
        )


def _fault_tolerance(job: CheckedJob) -> Iterator[Finding]:
    """Warn of values with which a fault costs more, and of streaming that saves no time."""
    get, sections = job.resolved.get, job.resolved.sections
    ft, rollout = sections.fault_tolerance, sections.rollout
    if not rollout.journal and debug_mode(rollout) is DebugMode.NONE:
        yield job.warning(
            "without a journal, a fault loses samples and a resumed run repeats prompts",
            "rollout.journal",
        )
    if ft.enable and ft.quorum_retries == 0:
        yield job.warning(
            "without quorum retries, every group fails when the lighthouse restarts",
            "fault_tolerance.quorum_retries",
        )
    keys = "fault_tolerance.fragment_sync_delay", "fault_tolerance.fragment_update_alpha"
    streaming = [key for key in keys if get(key) > 0]
    fragments = max(ft.num_fragments, len(ft.module_fqns_per_model_fragment))
    if ft.semi_sync_method is not None and ft.fragment_sync_delay > 0 and fragments == 1:
        yield job.warning(
            "with one fragment, the delay postpones the merge but overlaps no transfer; use 0",
            "fault_tolerance.fragment_sync_delay",
            "fault_tolerance.num_fragments",
        )
    elif ft.semi_sync_method is not None and streaming and fragments > 1:
        yield job.warning(
            "streaming only adds traffic and saves no time: a window still ends with a sync of the "
            f"whole model, so it sends about {2 - 1 / fragments:.2g} times the bytes; on a slow "
            "link, use 0 and set fault_tolerance.should_quantize",
            *streaming,
        )


def _serving(job: CheckedJob) -> Iterator[Finding]:
    """Warn of values that expose the weights, leave engines idle, or replace healthy ones."""
    rollout = job.resolved.sections.rollout
    if job.resolved.sections.weights.ucx_devices == "all" and rollout.weight_transport != "disk":
        yield job.warning(
            "UCX has no authentication and will listen on all of this machine's networks",
            "weights.ucx_devices",
        )
    if concurrency.group_limit(rollout, job.resolved.is_set(concurrency.KEY)) < rollout.engines:
        yield job.warning(
            "some engines may be idle, because there are fewer prompt groups in flight, and not "
            "every group is split",
            "rollout.max_concurrent_groups",
            "rollout.engines",
        )
    if rollout.health_check_failure_threshold == 1:
        yield job.warning(
            "one dropped connection will replace a healthy engine; 2 avoids that and detects "
            "hangs just as fast",
            "rollout.health_check_failure_threshold",
        )
