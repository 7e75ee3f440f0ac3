"""Settings with which a job that sets `debug.deterministic` would not be reproducible."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.planning.placement import engine_arguments
from torchtitan_rl_ft.config.reproducible import KEY, is_reproducible
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.findings import Finding
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

_Obstacle = tuple[str, str]
"""A key, and what its value does."""


def mistakes(job: CheckedJob) -> Iterator[Finding]:
    """Find each setting that rules reproducibility out, and say how it does."""
    resolved = job.resolved
    if not resolved.get(KEY):
        return
    obstacles = list(_of_trainers(resolved)) if job.plan.trains else []
    if job.plan.generates:
        obstacles += _of_generation(resolved)
    for key, effect in obstacles:
        rule = f"{effect}, so the job would not be reproducible; change one of these"
        yield job.mistake(rule, KEY, key)


def _of_trainers(job: Resolved) -> Iterator[_Obstacle]:
    """Yield the settings with which the same batch could give other weights."""
    ft = job.sections.fault_tolerance
    if job.get("debug.deterministic_warn_only"):
        yield "debug.deterministic_warn_only", "trainers could use nondeterministic operators"
    if ft.semi_sync_method:
        yield "fault_tolerance.semi_sync_method", "a lost group takes its inner optimizer with it"
    if is_reproducible(job) and ft.min_replica_size < ft.replica_groups:
        yield "fault_tolerance.min_replica_size", "fewer groups sum the gradient in another order"


def _of_generation(job: Resolved) -> Iterator[_Obstacle]:
    """Yield the settings with which the same weights could give other samples."""
    rollout = job.sections.rollout
    if job.sections.rl.mode != "sync":
        yield "rl.mode", "timing decides which weights sample a prompt"
    if not rollout.journal:
        yield "rollout.journal", "a restart of rollout loses samples"
    if is_reproducible(job) and rollout.pause_mode != "abort":
        yield "rollout.pause_mode", "a sample could continue across a load of weights"
    for key in ("rollout.external_urls", "rollout.join_address"):
        if job.get(key):
            yield key, "other engines may compute other logits"
    policy = [group for group in engine_groups(rollout) if takes_versions(group)]
    arguments = [engine_arguments(rollout, group) for group in policy if group.role == "regular"]
    if any(words != arguments[0] for words in arguments):
        yield "rollout.groups", "engines with different arguments may compute different logits"
    key = "rollout.groups" if rollout.groups else "rollout.engine_args"
    for words in (engine_arguments(rollout, group) for group in policy):
        if option(words, ("--speculative-algorithm",)):
            yield key, "speculative decoding draws other tokens in another batch"
            return
        if not job.on_gpus and option(words, ("--dtype",)) not in (None, "float32", "float"):
            yield key, "only in float32 are a CPU engine's logits independent of its batch"
            return
