"""What a seed chooses: the job, its engines and its kinds of faults."""

import random
from dataclasses import dataclass

from benchmarks.placement.costs import Costs
from torchtitan_rl_ft.config import sections

TIMED = "kill", "slow", "full queue", "add", "remove", "cut connection", "restart rollout"
TIMED += "stall", "hang"
"""These faults strike at random times."""

CHANCES = {
    "late install": 0.25,
    "kill in an install": 0.05,
    "kill the source of a move": 0.1,
    "kill the target of a move": 0.1,
    "lost abort": 0.3,
    "late abort": 0.3,
    "rewind": 0.3,
}
"""These strike with this chance at each opportunity."""

KINDS = (*TIMED, *CHANCES)
STOP, MAX_TOKENS = "abc", 800


@dataclass(frozen=True)
class Scenario:
    seed: int
    mode: str = "sync"
    max_age: int = 0
    steps: int = 4
    groups: int = 3
    samples: int = 4
    concurrent_groups: int = 64
    eval_interval: int = 0
    episodes: bool = False
    stop: str = ""
    penalties: bool = False
    """A second client asks for samples with a penalty, which cannot be continued."""
    mean_tokens: int = 200
    partial_tokens: int = 128
    train_s: float = 3.0
    engines: int = 3
    cache_tokens: int = 50_000
    pause_mode: str = "retract"
    kinds: tuple[str, ...] = ()
    records: bool = False
    """The job needs two kinds of records, one of which covers the input."""

    @classmethod
    def of(cls, seed):
        rng = random.Random(seed)
        mode, share = rng.choice(["sync", "semi_async", "async"]), rng.choice([0, 0.2, 0.4, 0.7])
        return cls(
            seed,
            mode,
            max_age=0 if mode == "sync" else rng.randint(1, 2),
            steps=rng.randint(3, 5),
            groups=rng.randint(1, 5),
            samples=rng.choice([2, 4, 6]),
            concurrent_groups=rng.choice([2, 64, 64]),
            eval_interval=rng.choice([0, 0, 1, 2]),
            episodes=rng.random() < 0.25,
            stop=rng.choice(["", "", STOP]),
            penalties=rng.random() < 0.25,
            mean_tokens=rng.choice([10, 200, 200, 400]),
            partial_tokens=rng.choice([0, 64, 256]),
            train_s=rng.choice([0.2, 3.0, 15.0]),
            engines=rng.choice([1, 2, 2, 3, 4]),
            cache_tokens=rng.choice([900, 2000, 50_000]),
            pause_mode=rng.choice(["retract", "in_place", "abort"]),
            kinds=tuple(kind for kind in KINDS if rng.random() < share),
            records=rng.random() < 0.5,
        )

    @property
    def step_s(self):
        """Roughly, the time to generate a batch."""
        return self.mean_tokens / 8

    def costs(self):
        """An answer takes seconds, and much longer on a crowded engine."""
        return Costs(self.cache_tokens, 0.01, 1e-5, 2e-4, reserve_tokens=150)

    def config(self):
        return sections.Sections(
            rl=sections.RLSection(
                seed=self.seed,
                mode=self.mode,
                max_policy_age=self.max_age,
                groups_per_step=self.groups,
                samples_per_prompt=self.samples,
                eval_prompts=2 if self.eval_interval else 0,
                eval_interval=self.eval_interval,
                eval_samples_per_prompt=3,
                check_reward=False,  # in a small job, every group may have equal rewards
            ),
            rollout=sections.RolloutSection(
                engines=self.engines,
                max_concurrent_groups=self.concurrent_groups,
                max_prompt_tokens=64,
                max_response_tokens=MAX_TOKENS,
                stop=self.stop,
                pause_mode=self.pause_mode,
                request_timeout_s=120.0,
                engine_start_timeout_s=300.0,
            ),
            recovery=sections.RecoverySection(
                partial_interval_tokens=self.partial_tokens, batch_wait_timeout_s=600.0
            ),
            environment=sections.EnvironmentSection(factory="game:Game" if self.episodes else ""),
        )
