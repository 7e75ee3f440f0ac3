"""Replica groups, quorum, and semi-synchronous training."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.base.host.ports import has_port
from torchtitan_rl_ft.base.liveness.pulse import BEAT_S
from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.config.loading import limit_order
from torchtitan_rl_ft.config.loading.automatic import on_gpus
from torchtitan_rl_ft.config.markers import NoEffect
from torchtitan_rl_ft.config.ranges import BELOW_ONE, NOT_NEGATIVE, ZERO_TO_ONE
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.config.sections.fault_tolerance import HEARTBEAT_INTERVAL_MS
from torchtitan_rl_ft.job.preflight.findings import Finding
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

FT = "fault_tolerance"
SEMI_SYNC_METHODS = ("local_sgd", "diloco")
PROCESS_GROUPS = ("gloo", "nccl")


def torchft_installed(job: CheckedJob) -> Iterator[Finding]:
    if job.resolved.sections.fault_tolerance.enable and not job.machine.has_module("torchft"):
        yield job.broken(
            "torchft is not installed: pip install 'torchtitan_rl_ft[torchft]'",
            "fault_tolerance.enable",
        )


def replica_groups(job: CheckedJob) -> Iterator[Finding]:
    """Check the number of groups against fault tolerance, the minimum and this group's id."""
    ft, groups = job.resolved.sections.fault_tolerance, f"{FT}.replica_groups"
    yield from _process_group(job)
    if ":" in ft.heal_address and not has_port(ft.heal_address):
        yield job.broken("expected host or host:port", f"{FT}.heal_address")
    if not ft.enable and ft.replica_groups > 1:
        yield job.broken("several replica groups need fault tolerance", groups, f"{FT}.enable")
    if not ft.enable or ft.replica_groups < 1:
        return
    if not 1 <= ft.min_replica_size <= ft.replica_groups:
        rule = "min_replica_size must be between 1 and replica_groups"
        yield job.broken(rule, f"{FT}.min_replica_size", groups)
    if not 0 <= ft.replica_id < ft.replica_groups:
        rule = "replica_id must be at least 0 and below replica_groups"
        yield job.broken(rule, f"{FT}.replica_id", groups)
    for key, entry in load_schema().markers(NoEffect):
        path = key.path
        if entry.equals and job.resolved.get(path) != job.resolved.get(entry.equals):
            yield job.broken(f"{path} must be 0 or equal to {entry.equals}", path, entry.equals)


def _process_group(job: CheckedJob) -> Iterator[Finding]:
    """Check the back end over which the groups sum their gradients."""
    ft, key = job.resolved.sections.fault_tolerance, f"{FT}.process_group"
    if ft.process_group not in PROCESS_GROUPS:
        hint = near_miss(ft.process_group, PROCESS_GROUPS)
        yield job.broken(f"process_group must be one of {', '.join(PROCESS_GROUPS)}{hint}", key)
    if ft.process_group != "nccl" or not ft.enable:
        return
    offload = "training.enable_cpu_offload"
    if job.resolved.get(offload):
        rule = 'nccl cannot sum gradients that are offloaded; set process_group to "gloo"'
        yield job.broken(rule, key, offload)


def needed_gpus(job: CheckedJob) -> Iterator[Finding]:
    """Refuse settings that need GPUs, for a process that is about to start trainers without any.

    This is not among the rules on keys, because other roles and `check` may lack GPUs.
    """
    if not job.plan.trains or on_gpus(job.resolved.values):
        return
    offload = "training.enable_cpu_offload"
    if job.resolved.get(offload):
        yield job.broken("offloading needs GPUs, and the job uses none; remove the key", offload)
    ft = job.resolved.sections.fault_tolerance
    if ft.enable and ft.process_group == "nccl":
        rule = 'nccl needs GPUs, and none is visible; set process_group to "gloo"'
        yield job.broken(rule, f"{FT}.process_group")


def timeouts(job: CheckedJob) -> Iterator[Finding]:
    """Each timeout must expire before the ones that wait for it."""

    def seconds(path: str) -> float:
        return limit_order.seconds(job.resolved.get, path)

    def shorter(path: str, why: str, other: str) -> Iterator[Finding]:
        if seconds(path) >= seconds(other):
            yield job.broken(f"{path} must be shorter than {other}, {why}", path, other)

    yield from job.positive("comm", "init_timeout_seconds", "train_timeout_seconds")
    heartbeat, quorum = f"{FT}.heartbeat_timeout_ms", f"{FT}.quorum_timeout_s"
    if job.resolved.get(heartbeat) <= HEARTBEAT_INTERVAL_MS:
        rule = f"must exceed the {HEARTBEAT_INTERVAL_MS} ms between heartbeats"
        yield job.broken(f"{heartbeat} {rule}, or live groups look dead", heartbeat)
    why = "or groups give up while the lighthouse still waits for another"
    join = list(shorter(f"{FT}.join_timeout_ms", why, quorum))
    yield from join or shorter(heartbeat, why, quorum)
    get, reported = job.resolved.get, set()
    for first, then, why in limit_order.collective_orders(get):
        if first not in reported and 0 < seconds(then) <= seconds(first):
            reported.add(first)
            yield from shorter(first, why, then)
    for path in (limit_order.SILENCE, limit_order.PHASE):
        if 0 < seconds(path) <= BEAT_S:
            yield job.broken(f"{path} must exceed the {BEAT_S:g} s between two heartbeats", path)


def warnings(job: CheckedJob) -> Iterator[Finding]:
    """Warn of time limits whose order makes a hang cost a healthy role a restart too.

    Such a job is not refused, because its results are right.
    """
    get = job.resolved.get
    for first, then, why in limit_order.hang_orders(get, job.resolved.is_set(limit_order.SILENCE)):
        if 0 < limit_order.seconds(get, then) <= limit_order.seconds(get, first):
            yield job.warning(f"{first} should be shorter than {then}, {why}", first, then)


def semi_sync(job: CheckedJob) -> Iterator[Finding]:
    """Check the method of semi-sync training, and the ranges of the keys that only it reads."""
    ft, key = job.resolved.sections.fault_tolerance, f"{FT}.semi_sync_method"
    method = ft.semi_sync_method
    if method is None:
        return
    if method not in SEMI_SYNC_METHODS:
        rule = f"semi_sync_method must be one of {', '.join(SEMI_SYNC_METHODS)} or none"
        yield job.broken(rule + near_miss(method, SEMI_SYNC_METHODS), key)
        return
    if not ft.enable:
        yield job.broken("semi-sync training needs fault tolerance", key, f"{FT}.enable")
    yield from job.positive(FT, "sync_steps", "num_fragments", "outer_lr")
    yield from job.within(NOT_NEGATIVE, FT, "fragment_sync_delay")
    yield from job.within(BELOW_ONE, FT, "outer_momentum")
    yield from job.within(ZERO_TO_ONE, FT, "fragment_update_alpha")
    yield from _fragments(job)


def _fragments(job: CheckedJob) -> Iterator[Finding]:
    """Check that the model's fragments divide a window evenly, and that each is merged before the
    next is sent."""
    ft = job.resolved.sections.fault_tolerance
    named = len(ft.module_fqns_per_model_fragment)
    if named and ft.num_fragments not in (1, named):
        yield job.broken(
            "num_fragments must match the number of listed fragments",
            f"{FT}.num_fragments",
            f"{FT}.module_fqns_per_model_fragment",
        )
    fragments_key = "module_fqns_per_model_fragment" if named else "num_fragments"
    fragments = named or ft.num_fragments
    if ft.sync_steps < 1 or fragments < 1:
        return
    if ft.sync_steps % fragments:
        yield job.broken(
            "sync_steps must be a multiple of the number of fragments",
            f"{FT}.sync_steps",
            f"{FT}.{fragments_key}",
        )
    elif ft.fragment_sync_delay >= ft.sync_steps // fragments:
        yield job.broken(
            "fragment_sync_delay must be shorter than the period of one fragment "
            f"(sync_steps / fragments = {ft.sync_steps // fragments})",
            f"{FT}.fragment_sync_delay",
            f"{FT}.sync_steps",
            f"{FT}.{fragments_key}",
        )
