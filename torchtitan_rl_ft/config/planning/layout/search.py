"""Picks a job's layout among those that obey the rules and fit the memory estimates.

The goals, in order of priority:

1. Fit the hosts' main memory, if any layout does.
2. Have a replica group to spare, so that training continues through a trainer fault.
3. Do without context parallelism.
4. Give every rank a sample, use every GPU, and lower the batch as little as possible.
5. Keep the run's last layout, unless a key has changed that affects the time of a step.
6. Be about as fast as the fastest such layout.
7. Have an engine to spare, then as few groups as 2 allows, and then separate GPUs for each side.

If there is none, it looks for a layout that barely fits (`Search.tight`), and then for one that
nearly does (`Search.nearest`). speed.py spends the memory that the chosen layout leaves, and
warm.py what is left after that.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.planning import cluster_placement, engine_memory
from torchtitan_rl_ft.config.planning.context_degrees import DEGREE as CONTEXT_DEGREE
from torchtitan_rl_ft.config.planning.context_degrees import higher_degrees
from torchtitan_rl_ft.config.planning.engine_sharding import tensor_parallel_sizes
from torchtitan_rl_ft.config.planning.estimates import loads, role_memory
from torchtitan_rl_ft.config.planning.fit import misfit, reclaimable
from torchtitan_rl_ft.config.planning.job_plan import Host, JobPlan, Nodes, RoleSet
from torchtitan_rl_ft.config.planning.layout import choices
from torchtitan_rl_ft.config.planning.layout.choices import (
    ARGUMENTS,
    MICRO_BATCH,
    NODE_GPUS,
    OFFLOAD,
    assign,
    is_open,
)
from torchtitan_rl_ft.config.planning.layout.speed import Speed, batch_parts
from torchtitan_rl_ft.config.planning.layout.warm import with_warm_replacements
from torchtitan_rl_ft.config.planning.memory import GIB
from torchtitan_rl_ft.config.planning.step_time import step_time
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import ModelSize

SLACK, SLACK_S = 1.1, 5.0
"""Estimates this close count as equal. They omit fixed costs, such as a colocated hand-over."""

WEIGHTS_SHARE = 0.5
"""An engine gets no further GPUs once its weights leave the rest of its memory to the cache."""

HEADROOM = 0.9
"""Memory is spent on speed only while the trainer's estimate stays within this share of a GPU."""

EXCESSES_GIB = (0.5, 1.0, 1.5, 2.0)
"""A trainer's estimate may be this much too high, so a job is tried with a warning, not refused."""

CLUSTER_TRIES = 8
"""Placing a layout on a cluster can take seconds, so only so many are tried for main memory."""


@dataclass(frozen=True)
class Candidate:
    job: Resolved
    plan: JobPlan
    gpus: int
    step_s: float
    is_earlier: bool


@dataclass(frozen=True)
class Search:
    job: Resolved
    """A valid job with its default layout."""

    hosts: Sequence[Host]
    size_of: Callable[[Resolved], ModelSize | None]
    """The job's model. Without its size or the GPUs' memory, every layout counts as fitting."""

    problems: Callable[[Resolved], Iterable[str]]
    """The rules that a layout can break."""

    is_valid: Callable[[Resolved], bool]
    """Whether a job obeys all rules, as it must after a remedy."""

    fixed: Mapping[str, Any] = field(default_factory=dict)
    """The engine keys of a kept serving session, or those that the run has found it needs."""

    kept: Nodes = field(default_factory=dict)
    """The nodes of its engines."""

    earlier: Resolved | None = None
    """The last job in its run folder."""

    tight: bool = False
    """Whether a trainer may rely on its allocator freeing gaps, which is slow."""

    excess_bytes: int = 0
    """By how much a trainer's estimate may exceed its GPU beyond that."""

    @functools.cached_property
    def model(self) -> ModelSize | None:
        return self.size_of(self.job)

    @functools.cached_property
    def gpus(self) -> int:
        free = sum(host.free for host in self.hosts)
        if not self.kept:
            return free
        engines = JobPlan.of(assign(self.job, self.fixed).sections).sets_of("engine")
        return free + sum(
            e.ranks_per_node * len(self.kept.get(n, ())) for e in engines for n in e.names
        )

    @functools.cached_property
    def gpu_bytes(self) -> int:
        """The memory of the smallest GPU, or 0 if one is unknown."""
        return min((gpu.memory_bytes or 0 for host in self.hosts for gpu in host.gpus), default=0)

    def best(self) -> Resolved | None:
        """The job with its layout, or None if nothing fits."""
        left, placeable = [self._candidate(*layout) for layout in self.fitting()], []
        while left and not (self.job.sections.cluster.on_ray and len(placeable) == CLUSTER_TRIES):
            chosen = _preferred(left)
            left = [other for other in left if other is not chosen]
            plan = self._place(chosen.plan)
            if plan is None:
                continue
            if self._fits_hosts(chosen.job, plan):
                return self.warmed(self._fastest(chosen))
            placeable.append(chosen)
        if placeable:
            return self._fastest(placeable[0])
        return None if self.tight else replace(self, tight=True).best()

    def nearest(self) -> Resolved | None:
        """For a job without a `best` layout: the one that exceeds its GPUs least, if by little."""
        searches = [replace(self, tight=True, excess_bytes=int(n * GIB)) for n in EXCESSES_GIB]
        if not any(searches[-1].fitting()):
            return None
        return next(filter(None, (search.best() for search in searches)), None)

    def fitting(self) -> Iterator[tuple[Resolved, JobPlan]]:
        for shape in self.group_shapes():
            alone = JobPlan.of(shape.sections)
            if alone.trains and not self.fits(self._split_to_fit(shape), alone, alone.trainers):
                continue  # colocation would only need more
            for job, plan in self.allowed(shape):
                if all(self.fits(job, plan, roles) for roles in plan.with_devices):
                    yield job, plan

    def _candidate(self, job: Resolved, plan: JobPlan) -> Candidate:
        speed = self._speed(plan)
        *_, sized = speed.micro_batches(job) if speed else [job]  # FSDP's traffic depends on it
        step_s = self._step_s(sized, plan)
        return Candidate(job, plan, plan.devices_needed, step_s, self._is_earlier(sized, step_s))

    def _is_earlier(self, job: Resolved, step_s: float) -> bool:
        """Whether the run's last job had this layout, and would take as long with it."""
        earlier = self.earlier
        if earlier is None or any(earlier.get(key) != job.get(key) for key in choices.KEYS):
            return False
        chosen = [key for key in (MICRO_BATCH, *choices.BEFORE_SPEED) if is_open(job, key)]
        earlier = assign(earlier, {key: job.get(key) for key in chosen})
        return self._step_s(earlier, JobPlan.of(earlier.sections)) == step_s

    def group_shapes(self) -> Iterator[Resolved]:
        experts = self.model.experts.count if self.model and self.model.experts else 0
        return choices.group_shapes(self.job, self.gpus, experts)

    def _split_to_fit(self, shape: Resolved) -> Resolved:
        """The shape with the best context parallelism that makes it fit, or else with the most."""
        plan = JobPlan.of(shape.sections)
        if not (self.model and plan.trains) or self.fits(shape, plan, plan.trainers):
            return shape
        tensor = shape.get("parallelism.tensor_parallel_degree")
        split = [
            assign(shape, {CONTEXT_DEGREE: degree})
            for degree in higher_degrees(shape, self.model)
            if degree * tensor <= self._node_gpus and plan.trainers.ranks % (degree * tensor) == 0
        ]
        most = max([shape, *split], key=lambda job: job.get(CONTEXT_DEGREE))
        return next((job for job in split if self.fits(job, plan, plan.trainers)), most)

    @property
    def _node_gpus(self) -> int:
        return min(NODE_GPUS, max(len(host.gpus) for host in self.hosts))

    def allowed(self, shape: Resolved) -> Iterator[tuple[Resolved, JobPlan]]:
        """The layouts that have enough GPUs and break no rule, whatever memory they need."""
        layouts = choices.layouts(shape, self.gpus, list(self._tensor_sizes()), self.fixed)
        for job in map(self._split_to_fit, layouts):  # the degree depends on the placement
            plan = JobPlan.of(job.sections)
            borrows = job.sections.recovery.standby == "from_rollout"
            if borrows and all(plan.trainers.ranks > e.ranks for e in plan.policy_engines):
                continue  # no engine could lend a replica group enough GPUs
            if plan.devices_needed <= self.gpus and not any(self.problems(job)):
                yield job, plan

    def fits(self, job: Resolved, plan: JobPlan, roles: RoleSet, share: float = 1.0) -> bool:
        if not (self.model and self.gpu_bytes):
            return True
        needs = role_memory(job, roles, self.model, on_gpu=True)
        if needs is None:
            return True
        room = int(share * self.gpu_bytes) + self.tight * reclaimable(needs)
        room += 0 if roles.group else self.excess_bytes
        return not misfit(needs, room, colocated=plan.colocated)

    def _tensor_sizes(self) -> Iterator[int]:
        """Powers of two, which SGLang's all-reduce and its padded vocabulary suit."""
        if not (self.model and self.gpu_bytes):
            yield 1
            return
        sizes = tensor_parallel_sizes(self.model, choices.policy_arguments(self.job))
        for size in sizes or tensor_parallel_sizes(self.model):  # a check explains the refusal
            if size > self._node_gpus or size.bit_count() > 1:
                continue
            yield size
            job = assign(self.job, {ARGUMENTS: choices.arguments(self.job, size)})
            group = next(filter(takes_versions, engine_groups(job.sections.rollout)))
            engine = engine_memory.engine(job, group, self.model, on_gpu=True)
            room = WEIGHTS_SHARE * engine.static_fraction(self.gpu_bytes) * self.gpu_bytes
            if engine.device["weights"] <= room and engine.holds_a_sample(self.gpu_bytes):
                return

    def _step_s(self, job: Resolved, plan: JobPlan) -> float:
        time, node_gpus = None, max(len(host.gpus) for host in self.hosts)
        if self.model and self.gpu_bytes:
            time = step_time(job, self.model, self.gpu_bytes, node_gpus=node_gpus)
        if time is None:
            return sum(1 / ranks for ranks in plan.active_ranks.values() if ranks)  # an even split
        stages = time.generation_s, time.training_s
        return sum(stages) if job.sections.rl.mode == "sync" else max(stages)

    def _place(self, plan: JobPlan) -> JobPlan | None:
        if not plan.on_cluster:
            return plan.on_host(self.hosts[0].gpus, self.hosts[0].memory_bytes)
        placed = cluster_placement.spread(plan, self.hosts, self.kept)
        if placed is None or placed.left_out:
            return None
        spans = placed.trainers.nodes > 1 and self.job.sections.recovery.inprocess_restart
        return None if spans else placed

    def _fits_hosts(self, job: Resolved, plan: JobPlan) -> bool:
        return all(
            sum(load.host_bytes + load.shared_bytes for load in own) <= host.memory_bytes
            for host, own in loads(job, plan, self.model)
            if host.memory_bytes
        )

    def _speed(self, plan: JobPlan) -> Speed | None:
        if not (self.model and self.gpu_bytes and plan.trains):
            return None
        node_gpus = max(len(host.gpus) for host in self.hosts)
        return Speed(
            self.model, plan, node_gpus, lambda job: self.fits(job, plan, plan.trainers, HEADROOM)
        )

    def _fastest(self, chosen: Candidate) -> Resolved:
        speed = self._speed(chosen.plan)
        if speed is None:
            return chosen.job
        return speed.fastest(chosen.job, engines_may_stay=OFFLOAD not in self.fixed)

    def warmed(self, job: Resolved) -> Resolved:
        """`job`, which has its layout, with the warm replacements for which it has room."""
        if job.sections.cluster.on_ray or not (self.model and self.gpu_bytes):
            return job

        def fits_host(warm: Resolved) -> bool:
            plan = self._place(JobPlan.of(warm.sections))
            return plan is not None and self._fits_hosts(warm, plan)

        return with_warm_replacements(job, self.model, self.gpu_bytes, fits_host)


def _preferred(candidates: Sequence[Candidate]) -> Candidate:
    def before_speed(each: Candidate) -> tuple[bool, bool, bool, int, int]:
        plan, rl = each.plan, each.job.sections.rl
        busy = batch_parts(each.job, plan) <= rl.groups_per_step * rl.samples_per_prompt
        whole = each.job.get(CONTEXT_DEGREE) == 1
        return plan.trainers.count > plan.min_trainers, whole, busy, each.gpus, rl.groups_per_step

    def after_speed(each: Candidate) -> tuple[bool, int, bool, float]:
        plan, rollout = each.plan, each.job.sections.rollout
        spare = rollout.engines + len(rollout.external_urls) > rollout.min_engines
        return spare, -plan.trainers.count, not plan.colocated, -each.step_s

    top = max(map(before_speed, candidates))
    equals = [each for each in candidates if before_speed(each) == top]
    equals = [each for each in equals if each.is_earlier] or equals
    limit_s = SLACK * min(each.step_s for each in equals) + SLACK_S
    return max((each for each in equals if each.step_s <= limit_s), key=after_speed)
