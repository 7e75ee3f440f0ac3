"""The keys of a layout, and the values that the planner may give them."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import product
from typing import Any

from torchtitan_rl_ft.config.derived.experts import DEGREE as EXPERT_DEGREE
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.planning.context_degrees import DEGREE as CONTEXT_DEGREE
from torchtitan_rl_ft.config.planning.context_degrees import fewest_groups
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.placement import DEVICE_OPTIONS, engine_ranks
from torchtitan_rl_ft.config.planning.trainer_options import (
    GPU_CHUNK_TOKENS,
    LOSS_CHUNK,
    SKIP_LAYERS,
)
from torchtitan_rl_ft.config.reproducible import is_reproducible
from torchtitan_rl_ft.config.resolve import Resolved

PLACEMENT, ENGINES, ARGUMENTS = "rollout.placement", "rollout.engines", "rollout.engine_args"
GROUPS, RANKS = "fault_tolerance.replica_groups", "fault_tolerance.ranks_per_group"
MICRO_BATCH, OFFLOAD = "training.local_batch_size", "rollout.offload"
WARM_KEYS = WARM_ENGINES, WARM_TRAINERS = "recovery.warm_engines", "recovery.warm_trainers"
SIZE_KEYS = (PLACEMENT, ENGINES, GROUPS, RANKS, MICRO_BATCH, CONTEXT_DEGREE)
KEYS = (PLACEMENT, ENGINES, GROUPS, RANKS, CONTEXT_DEGREE, ARGUMENTS, EXPERT_DEGREE)

BEFORE_SPEED = {SKIP_LAYERS: 0, LOSS_CHUNK: GPU_CHUNK_TOKENS, OFFLOAD: True}
"""The values with which a layout must fit. speed.py then changes them."""

NODE_GPUS = 8
"""Tensor, context and expert parallelism stay within so many GPUs. Larger groups are multiples."""

MOST_RANKS, MOST_GROUPS = 128, 8
_TENSOR = "--tp-size="


def is_automatic(job: Resolved) -> bool:
    return job.sections.job.layout == "auto"


def is_planned(job: Resolved, key: str) -> bool:
    return job.origins[key].source is Source.PLANNED


def is_open(job: Resolved, key: str) -> bool:
    """Whether the planner may set `key`. It adds to the user's engine arguments, unless those
    already say which GPUs an engine takes. Among tables of groups, it sizes only a sole table of
    the policy. It spares layers from recomputation only if the user has not asked for that."""
    if key == SKIP_LAYERS:
        return (
            job.is_free(key) and job.origins["activation_checkpoint.mode"].source is Source.CHOSEN
        )
    if key not in (ENGINES, ARGUMENTS):
        return job.is_free(key)
    tables = job.get("rollout.groups")
    policy = [table for table in tables or [{}] if table.get("role") != "frozen"]
    if len(policy) != 1:
        return False
    if key == ENGINES:
        return not ("engines" in policy[0] or job.given(key)) if tables else job.is_free(key)
    return option(policy_arguments(job), DEVICE_OPTIONS) is None


def policy_arguments(job: Resolved) -> list[str]:
    """The user's arguments for the first table of the policy's engines."""
    tables = (table for table in job.get("rollout.groups") if table.get("role") != "frozen")
    return [*_own_arguments(job), *next(tables, {}).get("engine_args", ())]


def assign(job: Resolved, values: Mapping[str, Any]) -> Resolved:
    """The job with those of `values` that the planner may set."""
    taken = {key: value for key, value in values.items() if is_open(job, key)}
    for key in (
        ARGUMENTS,
        EXPERT_DEGREE,
        CONTEXT_DEGREE,
        *BEFORE_SPEED,
    ):  # not every job uses these
        if taken.get(key) == job.get(key):
            del taken[key]
    return job.with_layout(taken)


def arguments(job: Resolved, tensor: int) -> list[str]:
    """The job's engine arguments with this tensor parallelism. Planned ones begin with it."""
    if not is_open(job, ARGUMENTS) or (tensor == 1 and not is_planned(job, ARGUMENTS)):
        return job.get(ARGUMENTS)
    return [f"{_TENSOR}{tensor}", *_own_arguments(job)]


def _own_arguments(job: Resolved) -> list[str]:
    return job.get(ARGUMENTS)[is_planned(job, ARGUMENTS) :]


def default_layout(job: Resolved) -> Resolved:
    """Two replica groups and two engines, or the nearest that the job's other keys allow. This is
    the layout where there are no GPUs to count, and every search starts from it."""
    if not job.sections.fault_tolerance.enable and JobPlan.of(job.sections).trains:
        job = assign(job, {"fault_tolerance.enable": True})
    first = {PLACEMENT: "separate", ARGUMENTS: arguments(job, 1)}
    first |= dict.fromkeys((EXPERT_DEGREE, CONTEXT_DEGREE, MICRO_BATCH), 1) | BEFORE_SPEED
    first |= dict.fromkeys(WARM_KEYS, False)
    job = job.with_layout({key: value for key, value in first.items() if is_planned(job, key)})
    plan, rollout = JobPlan.of(job.sections), job.sections.rollout
    ranks = max(1, _fewest_ranks(job) if job.is_free(RANKS) else job.get(RANKS))
    groups = max(2, fewest_groups(job)) if job.is_free(GROUPS) else job.get(GROUPS)
    lent = job.sections.recovery.standby == "from_rollout"
    usual = 1 if rollout.groups else 2
    engines = max(usual, rollout.min_engines + lent - len(rollout.external_urls))
    if plan.colocated and is_open(job, ENGINES):
        uncovered = groups * ranks - frozen_ranks(plan)
        engines = max(engines, math.ceil(uncovered / max(1, plan.policy_engines[0].ranks)))
    elif plan.colocated:
        groups = max(1, min(groups, plan.active_ranks["engine"] // ranks))
    values = {GROUPS: groups, RANKS: ranks, ENGINES: engines}
    return assign(job, {key: value for key, value in values.items() if value != job.get(key)})


def frozen_ranks(plan: JobPlan) -> int:
    """The devices of judges, teachers and other frozen models, which no other engine shares."""
    return plan.active_ranks["engine"] - sum(roles.total_ranks for roles in plan.policy_engines)


def _fewest_ranks(job: Resolved) -> int:
    """The smallest replica group that has room for the job's parallel degrees."""
    degrees = job.values["parallelism"]
    names = ("tensor_parallel", "context_parallel", "data_parallel_shard")
    ranks = math.prod(max(1, degrees[f"{name}_degree"]) for name in names)
    ranks = math.lcm(ranks, max(1, job.get(EXPERT_DEGREE)))
    ranks *= max(1, degrees["data_parallel_replicate_degree"])
    return math.lcm(ranks, max(1, job.sections.cluster.nodes_per_group))


def earlier_job(job: Resolved) -> Resolved | None:
    """The last job in this one's run folder."""
    with contextlib.suppress(ConfigError):
        return Resolved.read(job.run_folder.path, only_to_look=True)
    return None


def recorded_layout(job: Resolved, but: Container[str] = ()) -> Resolved:
    """The job with the layout that was last chosen in its run folder, if any, `but` those keys."""
    earlier = earlier_job(job)
    if earlier is None:
        return job
    with contextlib.suppress(ConfigError):
        planned = (k for k in earlier.origins if is_planned(earlier, k) and k not in but)
        return assign(job, {k: earlier.get(k) for k in planned})
    return job


def keeps_layout(job: Resolved) -> bool:
    """Whether the job resumes a reproducible run, whose sums another layout would reorder."""
    if not (is_reproducible(job) and holds_run(job)):
        return False
    earlier = earlier_job(job)
    return earlier is not None and is_reproducible(earlier) and is_automatic(earlier)


def widened(job: Resolved) -> Resolved:
    """Merge the replica groups of a recorded layout if the user has raised a degree since."""
    plan, ranks = JobPlan.of(job.sections), math.lcm(job.get(RANKS), _fewest_ranks(job))
    groups = max(fewest_groups(job), plan.trainers.total_ranks // ranks)
    return job if ranks == job.get(RANKS) else assign(job, {RANKS: ranks, GROUPS: groups})


def on_kept_engines(job: Resolved, session: Mapping[str, Any]) -> Resolved:
    """A default layout has more colocated engines for wider groups, which a kept `session` would
    refuse. Prefer fewer groups on its engines."""
    if not JobPlan.of(job.sections).colocated or session.get(ENGINES, math.inf) >= job.get(ENGINES):
        return job
    plan = JobPlan.of((kept := assign(job, {ENGINES: session[ENGINES]})).sections)
    kept = assign(kept, {GROUPS: max(1, plan.active_ranks["engine"] // plan.trainers.ranks)})
    ranks = JobPlan.of(kept.sections).active_ranks
    fits = kept.get(GROUPS) >= fewest_groups(job) and ranks["trainer"] <= ranks["engine"]
    return kept if fits else job


def fixed_by_session(job: Resolved, session: Mapping[str, Any]) -> dict[str, Any]:
    """The values that reuse the engines of a kept session, given its frozen keys. Arguments that
    the user has changed since are left for the session to refuse."""
    fixed = {key: session[key] for key in (PLACEMENT, ENGINES, ARGUMENTS) if key in session}
    fixed[OFFLOAD] = session.get(OFFLOAD, True)
    theirs = fixed.get(ARGUMENTS, [])
    planned = bool(theirs) and theirs[0].startswith(_TENSOR)
    if theirs[planned:] != _own_arguments(job):
        fixed.pop(ARGUMENTS, None)
    return fixed


def group_shapes(job: Resolved, gpus: int, experts: int) -> Iterator[Resolved]:
    """The job with each size of a replica group, and one sample per micro-batch. `job` has its
    default layout."""
    unit, sizes = _fewest_ranks(job), [job.get(RANKS)]
    if job.is_free(RANKS) and JobPlan.of(job.sections).trains:
        multiples = range(unit, min(gpus, MOST_RANKS) + 1, unit)
        sizes = [n for n in multiples if n < NODE_GPUS or n % NODE_GPUS == 0 or n == unit]
    for ranks in sizes:
        degree = math.gcd(ranks, experts or 1, NODE_GPUS)
        yield assign(job, {RANKS: ranks, EXPERT_DEGREE: degree, MICRO_BATCH: 1})


def layouts(
    job: Resolved, gpus: int, tensor_sizes: Sequence[int], fixed: Mapping[str, Any]
) -> Iterator[Resolved]:
    """The ways to divide `gpus` for one of `group_shapes`. Engines take what trainers leave.
    `fixed` has the values of a kept session."""
    plan, rollout = JobPlan.of(job.sections), job.sections.rollout

    def options(key: str, values: Sequence[Any], applies: bool) -> Sequence[Any]:
        if not (applies and is_open(job, key)):
            return [job.get(key)]
        return [fixed[key]] if key in fixed else values

    fewest = fewest_groups(job)
    spares = sum(roles.count for roles in plan.with_devices if roles.standby and not roles.group)
    for groups, placement, words in product(
        options(GROUPS, range(fewest, fewest + MOST_GROUPS), plan.trains),
        options(PLACEMENT, ["separate", "colocated"], plan.publishes),
        options(ARGUMENTS, [arguments(job, size) for size in tensor_sizes], plan.generates),
    ):
        trainers = (groups + spares) * plan.trainers.ranks * plan.trains
        if trainers > gpus:
            continue
        room = (gpus if placement == "colocated" else gpus - trainers) - frozen_ranks(plan)
        ranks = engine_ranks(words) if is_open(job, ARGUMENTS) else plan.policy_engines[0].ranks
        most = max(1, room // ranks - rollout.standby_engines)
        (engines,) = options(ENGINES, [most], plan.generates)
        (offload,) = options(OFFLOAD, [job.get(OFFLOAD)], placement == "colocated")
        sizes = {GROUPS: groups, PLACEMENT: placement, ENGINES: engines, ARGUMENTS: words}
        yield assign(job, sizes | {OFFLOAD: offload})
