"""The features and faults that are combined, and the jobs that a seed draws from them. Pure."""

from __future__ import annotations

import functools
import json
from dataclasses import dataclass

from benchmarks.soak.combinations import pairwise
from benchmarks.soak.jobs import MODES, STREAMING

NAMES = tuple(f"combination-{number}" for number in range(1, 15))
STRUCK_AFTER, RECOVERED_AT = 3, 7
"""The first faults follow a step that has no checkpoint."""

COMMON = """
    --model.flavor hf --training.seq_len 64 --training.local_batch_size 1
    --optimizer.lr 1e-3 --rl.groups_per_step 2 --rollout.retain_ttl 0 --rl.reward gated_task:reward
    --rollout.max_response_tokens 6 --rollout.stream_interval_tokens 2
    --recovery.partial_interval_tokens 2 --rollout.cleanup_timeout 60
    --rl.reward_timeout_s 300 --rollout.request_timeout_s 300 --rl.reward_concurrency 256
    --fault_tolerance.process_group_timeout_ms 10000 --fault_tolerance.heartbeat_timeout_ms 3000
"""
EPISODES = """
    --environment.workers 6 --rollout.max_response_tokens 20 --rollout.stop_token_ids [4,5,6,7]
"""
"""With more stop tokens, a random model finishes most of its replies."""

FEATURES = {
    "mode": {
        "sync": "",
        "semi_async": "--rl.mode semi_async --rl.max_policy_age 1",
        "async": "--rl.mode async --rl.max_policy_age 1 --rl.trust_region 0.2",
    },
    "groups": {
        "1 group": "--fault_tolerance.replica_groups 1",
        "3 groups": "--fault_tolerance.replica_groups 3",
        "4 groups": "--fault_tolerance.replica_groups 4",
    },
    "updates": {
        "1 update": "",
        "2 updates": "--rl.updates_per_batch 2",
        "streamed semi-sync": f"{MODES['semi_sync']} {STREAMING} --rl.groups_per_step 1",
    },
    "model": {
        "dense": "",
        "expert-parallel MoE": """
            --fault_tolerance.ranks_per_group 2 --parallelism.expert_parallel_degree 2
        """,
        "wrapped": "",
    },
    "placement": {"one host": "", "colocated": "--rollout.placement colocated", "Ray": ""},
    "standby": {
        "no standby": "",
        "spares": "--recovery.standby spare --rollout.standby_engines 1",
        "borrowed engine": "--recovery.standby from_rollout",
    },
    "trained": {"all weights": "", "LoRA": "--lora.rank 4"},
    "task": {
        "single turn": "",
        "episodes": f"--environment.factory gated_task:Sums {EPISODES}",
        "several rows": f"--environment.agent gated_task:delegate {EPISODES}",
    },
    "prompts": {
        "text": "--rl.data_source gated_task:Numbers",
        "images": "--data.shuffle false --rollout.max_prompt_tokens 96 --training.seq_len 192",
    },
    "teacher": {"no teacher": "", "teacher": "--rl.teacher teacher"},
    "evaluation": {
        "no evaluation": "--rl.eval_prompts 0",
        "evaluation": f"--rl.eval_prompts 2 --rl.eval_interval {STRUCK_AFTER}",
    },
    "saves": {"blocking saves": "", "async saves": "--checkpoint.async_mode async"},
    "transport": {"memory": "", "disk": "--rollout.weight_transport disk"},
    "mirror": {"no mirror": "", "mirror": ""},
    "hangs": {"no hang": "--rollout.health_check_timeout 30", "hangs": ""},
    "device": {"enough memory": "", "out of memory": "--rl.loss_function small_device:loss"},
    "preemption": {"no preemption": "", "preempted": "", "empty disk": ""},
}
STRETCHES = {
    "long steps": {"generate": 0.05, "compute": 2.0},
    "long transfers": {"publish": 1.5, "save": 2.0, "heal": 12.0},
}
"""Seconds, as in tests/fakes/stretching.py. `compute` is that of a whole step."""

FAULTS = {
    "engine lost": (("kill trainer-0", 0.3), ("kill any engine", 1), ("stop rollout for 4 s", 2)),
    "all trainers lost": (("kill trainer-{each}", 0.3), ("kill rollout", 2)),
    "serving lost": (("kill trainer-0", 0.3), ("kill serving", 1), ("kill lighthouse", 2)),
}
"""Overlapping faults, each with its delay in seconds."""

WRONG_SHARE = "corrupt trainer-0 gradient with nan once in step 2"
"""Every job on one host has this fault too."""

LATER_FAULTS = ("hangs", "out of memory", "preempted", "empty disk")
"""They come one at a time (course.py). With the last, a preempted job also loses its run folder."""

FACTORS = {
    factor: list(levels)
    for factor, levels in {**FEATURES, "stretched": STRETCHES, "faults": FAULTS}.items()
}
REFUSED = {
    frozenset((level, other))
    for level, others in {
        "colocated": ("semi_async", "async", "spares", "borrowed engine"),
        "images": ("episodes", "several rows", "teacher"),
    }.items()
    for other in others
}
"""`torchtitan check` refuses these pairs."""

EXCLUDED = REFUSED | {
    frozenset(("Ray", "borrowed engine")),  # only after the loss of a host: see tests/cluster/
    frozenset(("images", "dense")),  # all models that see images are wrapped
    frozenset(("images", "expert-parallel MoE")),
    frozenset(("empty disk", "no mirror")),  # that is a new run
}

PAIRS = pairwise.all_pairs(FACTORS) - EXCLUDED


@dataclass(frozen=True)
class Combination:
    """One job: a level of each factor."""

    levels: dict[str, str]

    def has(self, level: str) -> bool:
        return level in self.levels.values()

    @property
    def groups(self) -> int:
        return int(self.levels["groups"].split()[0])

    @property
    def ranks(self) -> int:
        return self.groups * (2 if self.has("expert-parallel MoE") else 1)

    @property
    def last_ranks(self) -> list[str]:
        """That of each group."""
        return [f"{group}.{self.ranks // self.groups - 1}" for group in range(self.groups)]

    @property
    def engines(self) -> int:
        """Of the policy. A colocated rank shares the device of one."""
        return self.ranks if self.has("colocated") else 1 + self.has("borrowed engine")

    @property
    def prompts_per_step(self) -> int:
        return 4 if self.has("streamed semi-sync") else 2

    @property
    def steps(self) -> int:
        return RECOVERED_AT + 2 * len(self.later_faults)

    @property
    def keys(self) -> list[str]:
        """What differs from rl_ft_debug.toml, apart from the faults and what inputs.py adds."""
        keys = [COMMON, *(FEATURES[factor][self.levels[factor]] for factor in FEATURES)]
        keys.append(f"--training.steps {self.steps}")
        keys.append(f"--rl.samples_per_prompt {self.ranks if self.ranks > 2 else 4}")
        if self.groups > 1:
            keys.append("--recovery.replica_hash_interval 1")
        return " ".join(keys).split()

    @property
    def first_faults(self) -> list[str]:
        deeds = list(FAULTS[self.levels["faults"]])
        if self.has("teacher") and self.has("engine lost"):
            deeds.append((f"kill engine-{self.engines}", 0.7))
        lines = (
            f"{deed.format(each=group)} at step {STRUCK_AFTER} plus {delay_s} s"
            for deed, delay_s in deeds
            for group in range(self.groups)
        )
        return [*dict.fromkeys(lines), *([] if self.has("Ray") else [WRONG_SHARE])]

    @property
    def later_faults(self) -> dict[int, str]:
        """By step. A replacement joins in the step between two of them."""
        return {RECOVERED_AT + 2 * i: x for i, x in enumerate(filter(self.has, LATER_FAULTS))}

    @property
    def hung(self) -> list[str]:
        return [f"trainer-{self.groups - 1}", "engine-0"] if self.has("hangs") else []

    @property
    def faults(self) -> list[str]:
        """Those that `[chaos]` injects."""
        if not self.hung:
            return self.first_faults
        trainer, engine = self.hung
        return [*self.first_faults, f"stop {engine}.scheduler at phase stall of {trainer}"]

    @property
    def fault_keys(self) -> list[str]:
        return ["--chaos.enable", "--chaos.faults", json.dumps(self.faults)]

    @property
    def stretches(self) -> dict[str, float]:
        seconds = STRETCHES[self.levels["stretched"]]
        passes = {"2 updates": 2, "streamed semi-sync": 4}.get(self.levels["updates"], 1)
        return seconds | {"compute": seconds.get("compute", 0) / passes}

    @property
    def has_twin(self) -> bool:
        """Whether docs/internals/reproducibility.md promises the fault-free result."""
        return self.has("sync") and not self.has("streamed semi-sync")

    @property
    def twin(self) -> Combination:
        """The job without the costly features that must not change its result."""
        plain = {factor: FACTORS[factor][0] for factor in ("placement", "standby", "mirror")}
        return Combination(self.levels | plain)


@functools.cache
def draw(seed: int) -> dict[str, Combination]:
    """The jobs by name. Raises ValueError if this seed finds no plan."""
    rows = pairwise.cover(FACTORS, EXCLUDED, len(NAMES), seed)
    jobs = (Combination(dict(zip(FACTORS, row, strict=True))) for row in rows)
    return dict(zip(NAMES, jobs, strict=True))


def sample(seed: int) -> str:
    """The job of a quick run: one on this host, if possible with a twin and little work."""
    jobs = {name: job for name, job in draw(seed).items() if not job.has("Ray")}
    return max(jobs, key=lambda name: (jobs[name].has_twin, -jobs[name].ranks * jobs[name].steps))
