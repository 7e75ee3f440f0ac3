"""The arms of the live benchmark: which job runs under which fault trace."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any, Literal

from benchmarks.common.live.trace import Faults, TraceFault

Strategy = Literal["no_fault", "role_isolated", "full_restart"]

GROUPS, ENGINES = 2, 2
QUICK_STEPS = 30

TOY, PRETRAINED = "rl_ft_debug.toml", "smollm2_135m.toml"


@dataclass(frozen=True)
class Load:
    """A job file and what determines its step time."""

    config: str
    prompt_groups: int
    samples: int
    response_tokens: int
    mode: Literal["sync", "async"]
    steps: int
    save_every: int  # the checkpoint interval of the arms that do not restart the job
    restart_save_every: tuple[int, ...]  # one whole-job restart arm for each

    @property
    def keys(self) -> tuple[str, ...]:
        toy = ("--training.seq_len", str(16 + self.response_tokens))
        return (
            *("--rl.groups_per_step", str(self.prompt_groups)),
            *("--rl.samples_per_prompt", str(self.samples)),
            *("--rollout.max_response_tokens", str(self.response_tokens)),
            *(toy if self.config == TOY else ()),
            *("--rl.mode", self.mode),
            *("--rl.max_policy_age", "2" if self.mode == "async" else "0"),
        )


LOADS = {
    "pretrained": Load(PRETRAINED, 6, 8, 32, "sync", 10, 20, (4,)),
    "short": Load(TOY, 64, 16, 48, "async", 100, 1, (1, 5)),
    "long": Load(TOY, 128, 16, 48, "async", 50, 1, (1, 5)),
    "sync": Load(TOY, 64, 16, 48, "sync", 50, 1, (1, 5)),
}


@dataclass(frozen=True)
class Arm:
    """One run. `standby` is recovery.standby for role_isolated."""

    strategy: Strategy
    faults: Faults
    load: str
    steps: int
    seed: int
    checkpoint_every_steps: int = 1
    standby: str = "none"

    @classmethod
    def of(cls, saved: Mapping[str, Any]) -> Arm:
        """The arm of an entry in the results."""
        return cls(**{field.name: saved[field.name] for field in fields(cls)})

    @property
    def name(self) -> str:
        """Unique per load and seed."""
        parts = [self.strategy, *([] if self.faults == "none" else [self.faults])]
        if self.strategy == "role_isolated":
            parts.append("spare" if self.standby == "spare" else "default")
        if self.strategy == "full_restart":
            parts.append(f"saved_every_{self.checkpoint_every_steps}")
        return "/".join(parts)

    @property
    def label(self) -> str:
        """The name in tables and plots."""
        text = {
            "no_fault": "no faults",
            "role_isolated": "warm spare" if self.standby == "spare" else "default recovery",
            "full_restart": f"job restart, checkpoint interval {self.checkpoint_every_steps}",
        }[self.strategy]
        return text + (", all roles killed" if self.faults == "all_roles" else "")

    @property
    def standby_engines(self) -> int:
        return int(self.standby == "spare" and self.faults == "all_roles")

    @property
    def held_slots(self) -> int:
        """Trainer groups and engines, including standbys."""
        return GROUPS + ENGINES + (self.standby == "spare") + self.standby_engines

    @property
    def keys(self) -> tuple[str, ...]:
        """The arguments of `torchtitan run`, besides the job file."""
        keys = [
            *("--training.steps", str(self.steps)),
            *("--rl.seed", str(self.seed)),
            *("--checkpoint.interval", str(self.checkpoint_every_steps)),
            *("--recovery.checkpoint_interval_in_mins", "0"),
            *("--fault_tolerance.replica_groups", str(GROUPS)),
            *("--rollout.engines", str(ENGINES)),
            # Nothing is learned, so that answers keep their length and steps their time.
            *("--optimizer.lr", "1e-9"),
            *("--rl.eval_prompts", "0"),
            *("--export.final", "false"),
            *("--recovery.role_max_restarts", "1000"),
            *("--rollout.retain_ttl", "0"),
            *LOADS[self.load].keys,
        ]
        if self.strategy == "full_restart":
            keys += ["--recovery.partial_interval_tokens", "0"]  # rollout progress is lost
        elif self.strategy == "role_isolated":
            keys += ["--recovery.standby", self.standby]
            if self.standby_engines:
                keys += ["--rollout.standby_engines", str(self.standby_engines)]
        return tuple(keys)


def config_hash(arm: Arm, trace: Sequence[TraceFault]) -> str:
    """A hash of everything that an arm's result depends on, except the code and the machine."""
    inputs = {"arm": asdict(arm), "keys": arm.keys, "trace": [fault.to_json() for fault in trace]}
    return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()[:16]


def plan(
    *,
    quick: bool,
    seeds: Sequence[int] | None = None,
    steps: int | None = None,
    loads: Sequence[str] = ("pretrained",),
    spare: bool = False,
    all_roles: bool = False,
) -> list[Arm]:
    """The arms in running order. A seed's fault-free arm comes first, because its step time places
    the faults of the others."""
    arms = []
    for name in dict.fromkeys(loads):
        load = LOADS[name]
        length = steps or (min(load.steps, QUICK_STEPS) if quick else load.steps)
        kinds: list[tuple[Strategy, Faults, int, str]] = [
            ("no_fault", "none", load.save_every, "none"),
            ("role_isolated", "trainers", load.save_every, "none"),
        ]
        if spare:
            kinds.append(("role_isolated", "trainers", load.save_every, "spare"))
        for every in load.restart_save_every:
            kinds.append(("full_restart", "trainers", every, "none"))
        if all_roles:
            kinds.append(("role_isolated", "all_roles", load.save_every, "spare"))
            kinds.append(("full_restart", "all_roles", load.restart_save_every[0], "none"))
        arms += [
            Arm(strategy, faults, name, length, seed, every, standby)
            for seed in dict.fromkeys(seeds or ((0,) if quick else (0, 1, 2)))
            for strategy, faults, every, standby in kinds
        ]
    return arms
