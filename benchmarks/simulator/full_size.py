"""What a fault in every ten steps costs this project on RobustRL's cluster of 256 GPUs."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from benchmarks.simulator import failures
from benchmarks.simulator import parameters as p
from benchmarks.simulator.cluster import Cluster, Workload
from benchmarks.simulator.estimate import Estimate
from benchmarks.simulator.experiments import MODE, Make, simulate
from benchmarks.simulator.failures import Fault, Role
from benchmarks.simulator.strategies.full_restart import FullRestart
from benchmarks.simulator.strategies.role_isolated import RoleIsolated

KEPT_AIM = 0.95

KILLS, MIXED = "trainer kills", "kills and hangs"
TRACES: dict[str, Sequence[tuple[Role, p.Cause]]] = {
    KILLS: [("trainer", p.INJECTED)],
    MIXED: [
        ("trainer", p.INJECTED),
        ("engine", p.INJECTED_HANG),
        ("trainer", p.INJECTED_HANG),
        ("engine", p.INJECTED),
    ],
}
"""The kinds of fault that take turns. The first trace is RobustRL's."""

JOB_RESTART = "restart of the job"


@dataclass(frozen=True)
class FullSizeRow:
    """`kept` is the throughput as a share of the same job's without faults, whose two ratios are
    `calm_strict` and `calm_paper`."""

    recovery: str
    groups: int
    faults: str
    step_s: float
    strict: Estimate
    paper: Estimate
    kept: Estimate
    calm_strict: float
    calm_paper: float


def full_size(recoveries: Sequence[p.Recovery], seeds: Sequence[int]) -> list[FullSizeRow]:
    """Simulate a restart of the job, and each of `recoveries` with one and two replica groups."""
    arms: list[tuple[str, int, Make]] = [(JOB_RESTART, 1, partial(FullRestart, save_every=1))]
    for recovery, groups in itertools.product(recoveries, (1, 2)):
        make = partial(RoleIsolated, trainer_s=recovery.trainer_s, refill_s=recovery.engine_s)
        arms.append((recovery.name, groups, make))
    settings = itertools.product(arms, TRACES, (p.ETTR_STEP_S, p.HOURS_STEP_S))
    return [_row(*arm, faults, step_s, seeds) for arm, faults, step_s in settings]


def _row(
    name: str, groups: int, make: Make, faults: str, step_s: float, seeds: Sequence[int]
) -> FullSizeRow:
    work = Workload.of_step(MODE, step_s, p.STRESS_STEPS)
    cluster = replace(Cluster.of_gpus(p.CLUSTER_GPUS), trainer_groups=groups)
    calm = simulate(work, cluster, make, ())
    results = [simulate(work, cluster, make, _trace(faults, step_s, seed)) for seed in seeds]
    return FullSizeRow(
        name,
        groups,
        faults,
        step_s,
        strict=Estimate.of([r.strict for r in results]),
        paper=Estimate.of([r.paper for r in results]),
        kept=Estimate.of([calm.wall_s / r.wall_s for r in results]),
        calm_strict=calm.strict,
        calm_paper=calm.paper,
    )


def _trace(name: str, step_s: float, seed: int) -> list[Fault]:
    rng = np.random.default_rng([seed, p.STRESS_FAULTS])
    moments = failures.injected(rng, steps=p.STRESS_STEPS, faults=p.STRESS_FAULTS, step_s=step_s)
    kinds = zip(moments, itertools.cycle(TRACES[name]), strict=False)
    return [replace(fault, role=role, cause=cause) for fault, (role, cause) in kinds]
