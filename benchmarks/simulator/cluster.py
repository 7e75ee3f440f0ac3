"""The machines of a job, and the time that one step takes."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

import numpy as np

from benchmarks.simulator import parameters as p

from torchtitan_rl_ft.journal import views
from torchtitan_rl_ft.rollout.schedule import Mode, Rules

ENDLESS_STEPS = 10**9

FRESH = {"sync": 1.0, "semi_async": p.SEMI_SYNC_FRACTION, "async": 0.0}
"""The share of a batch that is rolled out while the trainers wait, by mode."""


@dataclass(frozen=True)
class Cluster:
    """The machines of a job. An engine is one machine.

    With `one_host`, all slots share saturated cores. The surviving slots then get the cores of the
    lost ones, so a step takes as long as before.
    """

    trainer_machines: int
    engines: int
    trainer_groups: int = 1
    one_host: bool = False

    @property
    def trainer_share(self) -> float:
        """The trainers' share of all machines."""
        return self.trainer_machines / (self.trainer_machines + self.engines)

    @classmethod
    def of_gpus(cls, gpus: int, *, group_machines: int | None = None) -> Cluster:
        """Half of the machines train, in replica groups of about `group_machines` (None: one)."""
        half = gpus // p.GPUS_PER_MACHINE // 2
        groups = 1 if group_machines is None else max(1, round(half / group_machines))
        return cls(half, half, groups)


@dataclass(frozen=True)
class Workload:
    """`rollout_s` is the time to roll out a batch with all engines, and `train_s` the time to train
    it with all groups. A save blocks training for `save_blocking_s` and is durable `save_async_s`
    later."""

    mode: Mode
    rollout_s: float
    train_s: float
    steps: int = ENDLESS_STEPS
    sync_s: float = p.WEIGHT_SYNC_S
    save_blocking_s: float = p.SAVE_BLOCKING_S
    save_async_s: float = p.SAVE_ASYNC_S
    prompts_per_step: int = p.PROMPTS_PER_STEP
    startup_s: float = 0.0

    @property
    def step_s(self) -> float:
        """The time of a step without faults and saves."""
        if self.mode == "async":
            return max(self.train_s, self.sync_s + self.rollout_s)
        return self.sync_s + FRESH[self.mode] * self.rollout_s + self.train_s

    @property
    def rules(self) -> Rules:
        return Rules(
            self.mode,
            p.SEMI_SYNC_FRACTION,
            p.MAX_POLICY_AGE,
            self.prompts_per_step,
            self.steps,
        )

    @classmethod
    def of_step(cls, mode: Mode, step_s: float, steps: int = ENDLESS_STEPS) -> Workload:
        """A workload whose step takes `step_s` without faults and saves, with equal work for both
        roles.

        async: rollout and weight sync overlap training. semi_async: half of a batch is rolled out
        before its training starts. sync: rollout and training alternate.
        """
        fresh = FRESH[mode]
        # step_s = sync_s + fresh * work_s + work_s, and in async the sync is beside training.
        sync_s = p.WEIGHT_SYNC_S
        work_s = step_s if mode == "async" else (step_s - sync_s) / (1 + fresh)
        if work_s <= sync_s:
            raise ValueError(f"a step of {step_s:g} s has no room for a sync of {sync_s:g} s")
        return cls(mode, work_s - sync_s if mode == "async" else work_s, work_s, steps)


@cache
def slowdown(groups: int, lost: int, machines: int) -> float:
    """The factor by which training slows down when `lost` of `groups` replica groups are gone.

    Uses the project's split of a batch; the group with the most tokens sets the time.
    """
    samples = max(p.PROMPTS_PER_STEP * p.SAMPLES_PER_PROMPT, p.SAMPLES_PER_PROMPT * machines)
    rng = np.random.default_rng(0)
    lengths = (1_000 * rng.lognormal(0.0, p.LENGTH_SIGMA, samples)).astype(np.int64)

    def longest(shards: int) -> int:
        owner = views.assignment(lengths, shards)
        return int(np.bincount(owner, weights=lengths, minlength=shards).max())

    return longest(groups - lost) / longest(groups)
