"""The job that a seed stands for, and the kinds of fault that it meets."""

import math
import random
from dataclasses import dataclass, field

from torchtitan_rl_ft.trainer.checkpoint.manager import RLCheckpointManager
from torchtitan_rl_ft.trainer.rl_trainer import Config

CHANCES = {
    # At any request or piece of work of a group:
    "kill": 0.008,
    "kill all": 0.002,
    "kill that never ends": 0.004,
    "freeze": 0.004,
    "hang": 0.003,
    "cut off": 0.005,
    "lost request": 0.02,
    "lost reply": 0.02,
    "kill rollout": 0.005,
    "kill lighthouse": 0.004,
    "kill serving": 0.004,
    "storage pause": 0.004,
    "preemption": 0.003,
    "leave": 0.003,
    # Where they can happen:
    "kill rollout after a write": 0.02,
    "late heartbeat": 0.02,
    "failed sum": 0.03,
    "pass out of memory": 0.05,
    "update out of memory": 0.04,
    "torn checkpoint": 0.7,
    "flipped bit": 0.02,
    "wrong gradient": 0.04,
    "wrong gradients": 0.02,
    "wrong update": 0.08,
    "wrong engine": 0.4,
    "poisoned batch": 0.15,
}

REWARDS = {
    "steady": lambda step: 1.0,
    "jump": lambda step: 1e7 if step > 2 else 1.0,
    "spike": lambda step: 1e9 if step == 3 else 1.0,
    "silent": lambda step: (0.0, 1e-7, 1.0)[(step - 1) % 3],
    "diverge": lambda step: 40.0**step,
}
"""The scale of the advantages at each step. All of these jobs are healthy."""


CALM_STEPS = 2
STEPS_TO_GROW = 12


@dataclass(frozen=True)
class Shortage:
    """From `step` on, another process takes the memory of the first `groups` for `seconds`."""

    step: int
    seconds: float
    room: int = 0  # rows of this many tokens still fit
    groups: int = 5
    in_update: bool = False  # updates fail instead of passes

    @property
    def passes(self):
        return self.seconds < math.inf


@dataclass(kw_only=True)
class Scenario:
    seed: int = 0
    groups: int = 2
    min_groups: int = 1
    steps: int = 6
    updates: int = 1
    rows: int = 6  # with 2, a whole batch has about three micro-batches
    semi_sync: str | None = None
    ahead: int = 0  # the batches that rollout may seal in advance
    pace_s: float = 1.0  # about the length of a micro-batch, publish, save or heal
    generation: float = 0.0  # the least length of a rollout, in multiples of the pace
    rewards: str = "steady"
    colocated: bool = False
    snapshots: bool = True
    save_interval: int = 3
    async_saves: bool = False
    exports: bool = False  # every second step, and the last
    exit_interval: int | None = None
    large: bool = False  # the state is checked as sparingly as that of a large model
    remote: bool = False  # only silence tells of a death
    keys: dict = field(default_factory=dict)  # further settings, as "section.key"
    kinds: tuple = ()
    max_faults: int = 0
    quiet_steps: int = 0  # before the first fault
    calm_steps: int = CALM_STEPS  # the last ones, which wait until all faults are over
    shortage: Shortage | None = None
    several_ranks: bool = False  # a group cannot repeat a pass that has run out of memory

    @classmethod
    def of(cls, seed):
        """Each seed has only some kinds of fault, so that the frequent ones do not hide others."""
        rng = random.Random(f"scenario {seed}")
        groups, mode = rng.choice([1, 1, 2, 2, 2, 3, 3, 4, 5]), rng.random()
        ahead = rng.choice([0, 0, 1, 2])
        validates = mode < 0.75 and rng.random() < 0.1
        job = cls(
            seed=seed,
            groups=groups,
            min_groups=rng.choice([1, 1, 1, min(2, groups)]),
            steps=rng.randint(5, 7),
            updates=rng.randint(2, 3) if mode < 0.2 else 1,
            semi_sync=rng.choice(["diloco", "diloco", "local_sgd"]) if mode > 0.75 else None,
            ahead=ahead,
            pace_s=rng.choice([0.3, 1.0, 1.0, 1.0, 4.0, 60.0]),
            rewards=rng.choice(["steady"] * 3 + [*REWARDS]),
            colocated=not ahead and rng.random() < 0.3,
            snapshots=rng.random() < 0.8,
            save_interval=rng.choice([2, 3, 3, 100]),
            async_saves=rng.random() < 0.4,
            exit_interval=rng.choice([None] * 9 + [3]),
            large=rng.random() < 0.3,
            remote=rng.random() < 0.25,
            keys={"recovery.rerun_mode": "validate_results"} if validates else {},
            kinds=tuple(rng.sample([*CHANCES], rng.choice([0, 2, 4, 4, 8, 8, 12, len(CHANCES)]))),
            max_faults=rng.randint(3, 12),
            quiet_steps=rng.choice([0, 1, 2]),
            rows=rng.choice([2, 6]),
            generation=rng.choice([0, 3]),
            exports=rng.random() < 0.25,
        )
        if "torn checkpoint" in job.kinds and job.save_interval == 2:
            job.save_interval = 1  # it needs an earlier checkpoint
        job.several_ranks = rng.random() < 0.4
        if job.rewards == "steady" and rng.random() < 0.12:
            seconds, room = rng.choice([3, 3, 20, 70]), rng.choice([0, 0, 20])
            job.shortage = Shortage(2, seconds, room, rng.randint(1, groups), rng.random() < 0.2)
            job.kinds = tuple(kind for kind in job.kinds if not kind.endswith("out of memory"))
            job.steps, job.calm_steps = job.steps + STEPS_TO_GROW, CALM_STEPS + STEPS_TO_GROW
            job.save_interval = max(3, job.save_interval)  # for speed
        return job

    @property
    def adamw(self):
        """The large epsilon keeps rounding errors of tiny gradients out of the weights."""
        lr = 0.2 if self.rewards == "diverge" else 0.03
        return {"lr": lr, "betas": (0.9, 0.95), "eps": 1e-3, "weight_decay": 0.1}

    def rate(self, steps_done):
        return 1 - steps_done / (self.steps + 2)

    def config(self, replica_id=0):
        """The limits are a user's defaults, but fast scenarios wait less long for a batch."""
        config = Config(checkpoint=RLCheckpointManager.Config(initial_load_model_only=False))
        keys = {
            "fault_tolerance.enable": True,
            "fault_tolerance.replica_id": replica_id,
            "fault_tolerance.replica_groups": self.groups,
            "fault_tolerance.min_replica_size": self.min_groups,
            "fault_tolerance.semi_sync_method": self.semi_sync,
            "fault_tolerance.sync_steps": 2,
            "training.steps": self.steps,
            "training.max_norm": 0.12,  # some gradients are clipped
            "training.mixed_precision_param": "float32",
            "checkpoint.enable": True,
            "checkpoint.interval": self.save_interval,
            "checkpoint.keep_latest_k": 0,
            "checkpoint.last_save_model_only": False,
            "rl.updates_per_batch": self.updates,
            "rollout.placement": "colocated" if self.colocated else config.rollout.placement,
            "recovery.drop_non_finite_batches": True,
            "recovery.batch_wait_timeout_s": 3600.0 if self.pace_s > 1 else 600.0,
            "loss.kind": "cispo",  # its gradient has no jump at the clip
            "loss.decoupled": self.updates > 1,
            "loss.on_policy": not (self.ahead or self.semi_sync),
        }
        if self.pace_s > 1:  # the default for models of real size
            keys["fault_tolerance.process_group_timeout_ms"] = 240_000
        for key, value in (keys | self.keys).items():
            section, name = key.split(".")
            setattr(getattr(config, section), name, value)
        return config
