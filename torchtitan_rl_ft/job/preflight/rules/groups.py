"""Groups of engines, and the devices that they share with the trainer."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Sequence

from torchtitan_rl_ft.config.derived.groups import (
    POLICY,
    engine_groups,
    policy_engines,
    takes_versions,
)
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.planning.placement import (
    BASE_GPU,
    GPU_STEP,
    engine_arguments,
    engine_ranks,
)
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob
from torchtitan_rl_ft.models.hub import is_hub_name

TABLE = "rollout.groups"


def engine_group_tables(job: CheckedJob) -> Iterator[Finding]:
    """Check each table of `rollout.groups`, and then their names and roles together."""
    rollout = job.resolved.sections.rollout
    if not rollout.groups:
        return
    if job.resolved.given("rollout.engines"):
        yield job.broken(
            f"{TABLE} sets the number of engines; leave rollout.engines out", "rollout.engines"
        )
    for i, group in enumerate(rollout.groups):
        yield from _one(job, i, group)
    yield from _names(job, rollout.groups)
    yield from _roles(job, rollout.groups)


def _one(job: CheckedJob, i: int, group: EngineGroup) -> Iterator[Finding]:
    """Check the name, the sizes and the model of group number `i`."""
    if not group.name or not all(c.isalnum() or c in "-_." for c in group.name):
        yield _wrong(job, i, "name", "a name must consist of letters, digits, '.', '_' and '-'")
    for key in ("engines", "nodes_per_engine"):
        if getattr(group, key) < 1:
            yield _wrong(job, i, key, f"{key} must be at least 1")
    if group.role == "frozen":
        if not group.model:
            yield _wrong(job, i, "model", "a frozen group needs its own model")
        elif not (
            is_hub_name(group.model) or job.machine.exists(os.path.join(group.model, "config.json"))
        ):
            yield _wrong(job, i, "model", "there is no model directory with a config.json")
    elif group.model and not _same_path(group.model, job.resolved.get("model.hf_assets_path")):
        rule = f"a {group.role} group serves the job's model; remove model or make the group frozen"
        yield _wrong(job, i, "model", rule)
    yield from _nodes(job, i, group)


def _nodes(job: CheckedJob, i: int, group: EngineGroup) -> Iterator[Finding]:
    """Check that an engine's ranks divide evenly over its nodes."""
    if group.nodes_per_engine < 2:
        return
    try:
        ranks = engine_ranks([*job.resolved.sections.rollout.engine_args, *group.engine_args])
    except ValueError:  # `engine_gpus` reports it
        return
    if ranks % group.nodes_per_engine:
        yield _wrong(
            job,
            i,
            "nodes_per_engine",
            f"the {ranks} ranks of an engine (--tp-size x --pp-size) must be a multiple of this",
        )


def _names(job: CheckedJob, groups: Sequence[EngineGroup]) -> Iterator[Finding]:
    """Refuse a repeated name, and a wrong use of the name that stands for all policy groups."""
    first: dict[str, int] = {}
    for i, group in enumerate(groups):
        if group.name in first:
            yield _wrong(job, i, "name", f"{TABLE}[{first[group.name]}] already has this name")
        first.setdefault(group.name, i)
    i = first.get(POLICY)
    if i is None:
        return
    others = [g.name for g in groups if takes_versions(g) and g.name != POLICY]
    if not takes_versions(groups[i]) or others:
        yield _wrong(job, i, "name", "this name is reserved for all policy groups together")


def _roles(job: CheckedJob, groups: Sequence[EngineGroup]) -> Iterator[Finding]:
    """Check that some group serves the policy, and that prefill and decode come as one pair."""
    roles = Counter(g.role for g in groups)
    for one, other in (("prefill", "decode"), ("decode", "prefill")):
        i = next((i for i, g in enumerate(groups) if g.role == one), None)
        if i is not None and not roles[other]:
            yield _wrong(job, i, "role", f"a {one} group needs a {other} group")
        elif roles[one] > 1:
            yield _wrong(job, i or 0, "role", f"only one {one} group is allowed")
    if not roles["regular"] and not roles["prefill"] and not roles["decode"]:
        rule = "no group serves the policy; add a regular group, or a prefill and a decode group"
        yield refusal(f"{rule}: {TABLE} ({job.resolved.origins[TABLE]})")


def min_engines(job: CheckedJob) -> Iterator[Finding]:
    rollout = job.resolved.sections.rollout
    engines = policy_engines(engine_groups(rollout)) + len(rollout.external_urls)
    if engines > 0 and not 1 <= rollout.min_engines <= engines:
        yield job.broken(
            "min_engines must be between 1 and the number of engines that serve the policy",
            "rollout.min_engines",
            "rollout.engines",
        )


def engine_gpus(job: CheckedJob) -> Iterator[Finding]:
    """Check the SGLang arguments that say how many GPUs an engine takes, and that no two engines
    get the same one."""
    rollout = job.resolved.sections.rollout
    for i, group in enumerate(engine_groups(rollout)):
        problem = _gpu_arguments(engine_arguments(rollout, group), group.nodes_per_engine)
        if problem:
            if group.engine_args:
                yield _wrong(job, i, "engine_args", problem)
            else:
                yield job.broken(problem, "rollout.engine_args")
            return
    if not any(option(engine_arguments(rollout, g), BASE_GPU) for g in engine_groups(rollout)):
        return
    owners: dict[int, str] = {}
    for engine, positions in job.whole_plan.engine_positions.items():
        for gpu in positions:
            if owners.setdefault(gpu, engine) != engine:
                yield job.broken(
                    f"--base-gpu-id puts {owners[gpu]} and {engine} on GPU {gpu}; "
                    "remove it, and select GPUs with CUDA_VISIBLE_DEVICES",
                    "rollout.engine_args",
                    TABLE if rollout.groups else "rollout.engines",
                )
                return


def _gpu_arguments(arguments: Sequence[str], nodes: int) -> str | None:
    """Say what is wrong with the GPU arguments of an engine on `nodes` nodes, or return None."""
    try:
        if engine_ranks(arguments) < 1:
            return "a parallel degree must be at least 1"
    except ValueError as e:
        return f"a parallel degree is not a number ({e})"
    if option(arguments, GPU_STEP) not in (None, "1"):
        return "--gpu-id-step is not supported; order the GPUs in CUDA_VISIBLE_DEVICES instead"
    base = option(arguments, BASE_GPU)
    if base is not None and not base.isdecimal():
        return "--base-gpu-id must be a number from 0"
    if base is not None and nodes > 1:
        return "--base-gpu-id would put all nodes of an engine on the same GPUs; remove it"
    return None


def placement(job: CheckedJob) -> Iterator[Finding]:
    """Check that colocated trainers can take turns with the engines, on the engines' devices and on
    no others."""
    rollout = job.resolved.sections.rollout
    if rollout.placement != "colocated":
        return
    for conflict, path, what in (
        (rollout.external_urls, "rollout.external_urls", "external engines do not free memory"),
        (rollout.standby_engines, "rollout.standby_engines", "standby engines keep their devices"),
        (job.resolved.sections.rl.mode != "sync", "rl.mode", "this mode runs both at once"),
    ):
        if conflict:
            rule = f"colocated trainers and engines take turns on the same devices, but {what}"
            yield job.broken(rule, "rollout.placement", path)
    plan = job.whole_plan
    if not all(engines.ranks for engines in plan.engines):  # `engine_gpus` reports it
        return
    needed = plan.active_ranks["trainer"]
    available = plan.active_ranks["engine"]
    if needed > available:
        yield job.broken(
            f"colocated trainers need {needed} devices, but the engines have {available}; use "
            'fewer ranks, or placement = "separate"',
            "rollout.placement",
            "fault_tolerance.replica_groups",
            "fault_tolerance.ranks_per_group",
        )


def _same_path(a: str, b: str) -> bool:
    return bool(b) and os.path.realpath(a) == os.path.realpath(b)


def _wrong(job: CheckedJob, i: int, key: str, rule: str) -> Finding:
    """Refuse the value of `key` in group number `i`."""
    value = getattr(job.resolved.sections.rollout.groups[i], key)
    return refusal(f"{rule}: {TABLE}[{i}].{key} = {value!r} ({job.resolved.origins[TABLE]})")
