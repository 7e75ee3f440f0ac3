"""A plain trainer that repeats the batches of a real job: transformers, AdamW and padded rows.

It imports nothing of the package and follows docs/reference/algorithms.md, updates.md and
semi_sync.md. From a rollout dump it takes tokens, prompt lengths, prompt groups and the engines'
log-probs. It computes rewards, advantages, masks, loss weights and learning rates itself. Each rule
is one method, so a subclass can add a feature or make a deliberate mistake.

Shapes: N samples, L predicted tokens of the longest one.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from fractions import Fraction
from pathlib import Path
from typing import Any

import torch
from made_up_choices import allowed_by
from safetensors.torch import load_file
from torch import Tensor, nn
from transformers import AutoModelForCausalLM

Reward = Callable[[list[int]], float | None]

LOGPROB_LIMIT = 2e-3

DOCUMENTED_DEFAULTS = {
    "training.max_norm": 1.0,
    "optimizer.beta1": 0.9,
    "optimizer.beta2": 0.95,
    "optimizer.eps": 1e-8,
    "optimizer.weight_decay": 0.1,
    "lr_scheduler.warmup_steps": 0,
    "lr_scheduler.decay_ratio": 0.0,
    "lr_scheduler.min_lr_factor": 0.0,
    "fault_tolerance.outer_lr": 0.7,
    "fault_tolerance.outer_momentum": 0.9,
    "rl.loss": "grpo",
    "rl.loss_norm": "token",
    "rl.advantage_norm": "std",
    "rl.clip_against": "trainer",
    "rl.clip_ratio_low": 0.2,
    "rl.clip_ratio_high": 0.2,
    "rl.ratio_cap": 2.0,
    "rl.trust_region": 0.0,
    "rl.score_centering": False,
    "rl.kl_coef": 0.0,
    "rl.entropy_coef": 0.0,
    "rl.mask_truncated": False,
    "rl.max_policy_age": 0,
    "rl.overlong_buffer_tokens": 0,
    "rl.overlong_penalty": 1.0,
    "rollout.temperature": 1.0,
    "rollout.top_p": 1.0,
}


@dataclass
class Batch:
    tokens: Tensor  # [N, L + 1]
    lengths: Tensor  # [N]
    advantages: Tensor  # [N]
    mask: Tensor  # [N, L]: the tokens in the loss
    engine_logprobs: Tensor  # [N, L]
    versions: Tensor  # [N, L]
    routes: Tensor | None = None  # [N, L, layers, active experts]: the engine's, for each input
    allowed: Tensor | None = None  # [N, L, V]: the tokens over which log-probs are normalized

    def __len__(self) -> int:
        return len(self.tokens)

    def split(self, parts: int) -> list[Batch]:
        """Cut the tokens into equal runs. A sample belongs to the run that has its middle."""
        size = int(self.lengths.sum()) / Fraction(parts)
        rows: list[list[int]] = [[] for _ in range(parts)]
        start = 0
        for row, length in enumerate(self.lengths.tolist()):
            rows[(start + Fraction(length, 2)) // size].append(row)
            start += length
        runs = [self.take(each) for each in rows]
        even = all(0 < int(run.lengths.sum()) <= 1.15 * size for run in runs)
        return runs if even else self.deal(parts)

    def deal(self, parts: int) -> list[Batch]:
        """Longest first, each sample goes to the part with the fewest tokens, then samples."""
        lengths = self.lengths.tolist()
        shares: list[list[int]] = [[] for _ in range(parts)]
        for row in sorted(range(len(self)), key=lambda i: -lengths[i]):
            min(shares, key=lambda rows: (sum(lengths[i] for i in rows), len(rows))).append(row)
        return [self.take(sorted(rows)) for rows in shares]

    def take(self, rows: list[int] | Tensor) -> Batch:
        return Batch(**{k: v[rows] for k, v in vars(self).items() if v is not None})


class Reference:
    """One optimizer step per batch. `keys` are those that the job in the folder `run` was given."""

    def __init__(self, run: Path, keys: dict[str, Any], reward: Reward) -> None:
        self.run, self.keys, self.reward = run, DOCUMENTED_DEFAULTS | keys, reward
        self.model = self.load_model()
        self.optimizer = self.adamw(self.model)
        self.policies = [copy.deepcopy(self.model)]  # after 0, 1, ... steps
        self.steps = range(1, self.keys["training.steps"] + 1)

    def train(self) -> dict[str, Tensor]:
        """Returns the weights that the job should have exported."""
        for step in self.steps:
            self.train_step(step, self.batch(step))
            self.policies.append(copy.deepcopy(self.model))
        return self.model.state_dict()

    def train_step(self, step: int, batch: Batch) -> None:
        self.update(self.model, self.optimizer, batch, self.learning_rate(step))

    def load_model(self) -> nn.Module:
        folder = self.keys.get("model.hf_assets_path", self.run / "model")
        model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        model.get_input_embeddings().padding_idx = None  # a sampled padding token is trained too
        return model

    # Samples ----------------------------------------------------------------------------

    def batch(self, step: int) -> Batch:
        name = self.keys["rollout.save_debug_rollout_data"].format(rollout_id=step)
        dump = load_file(self.run / name)
        lengths = dump["sample_offsets"].diff()
        tokens, logprobs, versions = (
            nn.utils.rnn.pad_sequence(dump[key].split(lengths.tolist()), batch_first=True)
            for key in ("tokens", "logprobs", "versions")
        )
        sampled = self.sampled_tokens(dump)
        scores = [self.score(row[keep].tolist()) for row, keep in zip(tokens, sampled, strict=True)]
        rewards = torch.tensor(scores, dtype=torch.float64)
        mask = sampled & rewards.isfinite()[:, None]
        if self.keys["rl.mask_truncated"]:
            mask &= tokens.gather(1, lengths[:, None] - 1) == self.model.config.eos_token_id
        advantages = self.advantages(rewards, dump["group_ids"])
        return Batch(
            tokens.long(), lengths, advantages, mask[:, 1:], logprobs[:, 1:], versions[:, 1:]
        )

    def sampled_tokens(self, dump: dict[str, Tensor]) -> Tensor:
        """[N, L + 1]: true for the tokens that the policy generated."""
        lengths = dump["sample_offsets"].diff()
        position = torch.arange(int(lengths.max()))
        return (position >= dump["prompt_lens"][:, None]) & (position < lengths[:, None])

    def score(self, response: list[int]) -> float:
        """The reward with its overlong penalty; NaN if the response is unjudged."""
        reward = self.reward(response)
        if reward is None:
            return math.nan
        buffer = self.keys["rl.overlong_buffer_tokens"]
        over = len(response) - (self.keys["rollout.max_response_tokens"] - buffer)
        return reward - self.keys["rl.overlong_penalty"] * over / buffer if over > 0 else reward

    def advantages(self, rewards: Tensor, groups: Tensor) -> Tensor:
        advantages = torch.zeros_like(rewards)
        for group in groups.unique():
            members = (groups == group) & rewards.isfinite()
            r = rewards[members]
            if len(r.unique()) > 1:
                scale = r.std(correction=0) + 1e-6 if self.keys["rl.advantage_norm"] == "std" else 1
                others = (r.sum() - r) / (len(r) - 1)
                baseline = others if self.keys["rl.advantage_norm"] == "rloo" else r.mean()
                advantages[members] = (r - baseline) / scale
        return advantages.float()

    # Loss -------------------------------------------------------------------------------

    def every_logprob(self, model: nn.Module, batch: Batch) -> Tensor:
        logits = model(batch.tokens[:, :-1], use_cache=False).logits
        if batch.allowed is not None:
            logits = logits.masked_fill(~batch.allowed, -1e4)
        return (logits / self.keys["rollout.temperature"]).log_softmax(-1)

    @torch.no_grad()
    def engine_policy(self, batch: Batch) -> Tensor:
        """[N, L, V]. A version is the earlier policy that best explains its tokens' log-probs."""
        recent = self.policies[-1 - self.keys["rl.max_policy_age"] :]
        whole = replace(batch, allowed=None)
        errors = torch.stack([self.logprobs(m, whole) - batch.engine_logprobs for m in recent])
        every = torch.stack([self.every_logprob(model, batch) for model in recent])
        found = every[-1].clone()
        for version in batch.versions[batch.mask].unique():
            tokens = batch.mask & (batch.versions == version)
            found[tokens] = every[errors[:, tokens].abs().sum(1).argmin()][tokens]
        return found

    def as_sampled(self, batch: Batch) -> tuple[Batch, Tensor | None]:
        """The batch under `top_p`, and the engine's probabilities if the loss needs them."""
        if self.keys["rollout.top_p"] == 1 and not self.keys["rl.score_centering"]:
            return batch, None
        engine = self.engine_policy(batch).exp()
        allowed = allowed_by(engine, self.keys["rollout.top_p"]) | ~batch.mask[..., None]
        mass = (engine * allowed).sum(-1)
        logprobs = batch.engine_logprobs - mass.log()
        sampled = replace(batch, allowed=allowed, engine_logprobs=logprobs)
        return sampled, engine * allowed / mass[..., None]

    def mean_score(self, model: nn.Module, batch: Batch, engine: Tensor) -> Tensor:
        """Its gradient is the engine's mean of the weighted gradient of a token's log-prob."""
        keys, every = self.keys, self.every_logprob(model, batch)
        low, high = 0, keys["rl.ratio_cap"]
        if keys["rl.loss"] == "cispo" and keys["rl.clip_against"] == "engine":
            low, high = 1 - keys["rl.clip_ratio_low"], 1 + keys["rl.clip_ratio_high"]
        return (every.detach().exp().clamp(low * engine, high * engine) * every).sum(-1)

    def logprobs(self, model: nn.Module, batch: Batch) -> Tensor:
        return self.every_logprob(model, batch).gather(-1, batch.tokens[:, 1:, None])[..., 0]

    def old_logprobs(self, logprobs: Tensor, batch: Batch) -> Tensor:
        """What the ratio refers to, given the present log-probs."""
        to_engine = self.keys["rl.clip_against"] == "engine"
        return batch.engine_logprobs if to_engine else logprobs.detach()

    def engine_weights(self, logprobs: Tensor, batch: Batch) -> Tensor:
        ratio = (self.old_logprobs(logprobs, batch) - batch.engine_logprobs).exp()
        return ratio.clamp(max=self.keys["rl.ratio_cap"])

    def ratio(self, logprobs: Tensor, batch: Batch) -> Tensor:
        """Under gspo, a token has its sample's ratio and its own gradient."""
        log_ratio = (logprobs - self.old_logprobs(logprobs, batch)) * batch.mask
        if self.keys["rl.loss"] == "gspo":
            mean = _mean_by_sample(log_ratio, batch.mask)[:, None]
            log_ratio = mean.detach() + (logprobs - logprobs.detach())
        return log_ratio.exp()

    def token_losses(self, logprobs: Tensor, batch: Batch) -> Tensor:
        keys, ratio, advantage = self.keys, self.ratio(logprobs, batch), batch.advantages[:, None]
        capped = ratio.clamp(max=keys["rl.ratio_cap"])
        clipped = ratio.clamp(1 - keys["rl.clip_ratio_low"], 1 + keys["rl.clip_ratio_high"])
        if keys["rl.loss"] in ("grpo", "gspo"):
            return -torch.minimum(capped * advantage, clipped * advantage)
        weight = {"tis": capped, "cispo": clipped}[keys["rl.loss"]]
        return -weight.detach() * advantage * logprobs

    def trusted(self, logprobs: Tensor, batch: Batch) -> Tensor:
        """False for the tokens outside the trust region."""
        width = self.keys["rl.trust_region"] or math.inf
        p, sampled, advantage = (
            logprobs.exp(),
            batch.engine_logprobs.exp(),
            batch.advantages[:, None],
        )
        return ~((advantage > 0) & (p > sampled + width) | (advantage < 0) & (p < sampled - width))

    def kl(self, logprobs: Tensor, batch: Batch) -> Tensor:
        reference = self.logprobs(self.policies[0], batch).detach()
        q = ((reference - logprobs) * batch.mask).exp()
        limit = (reference - batch.engine_logprobs).exp().clamp(min=10)
        return torch.where(q > limit, limit / q.detach(), 1.0) * (q - q.log() - 1)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        sampled, engine = self.as_sampled(batch)
        logprobs = self.logprobs(model, sampled)
        losses = self.engine_weights(logprobs, sampled) * self.token_losses(logprobs, sampled)
        if self.keys["rl.score_centering"]:
            losses = losses + batch.advantages[:, None] * self.mean_score(model, sampled, engine)
        losses = losses * self.trusted(logprobs, sampled)
        if kl_coef := self.keys["rl.kl_coef"]:
            whole = logprobs if sampled is batch else self.logprobs(model, batch)
            losses = losses + kl_coef * self.kl(whole, batch)
        if entropy_coef := self.keys["rl.entropy_coef"]:
            policy = torch.distributions.Categorical(logits=self.every_logprob(model, batch))
            losses = losses - entropy_coef * policy.entropy()
        if self.keys["rl.loss_norm"] == "sample":
            return _mean_by_sample(losses, batch.mask).sum() / batch.mask.any(1).sum().clamp(min=1)
        if self.keys["rl.loss_norm"] == "constant":
            return (losses * batch.mask).sum(1).mean() / self.keys["rollout.max_response_tokens"]
        return (losses * batch.mask).sum() / batch.mask.sum().clamp(min=1)

    # Optimizer --------------------------------------------------------------------------

    def adamw(self, model: nn.Module) -> torch.optim.AdamW:
        return torch.optim.AdamW(
            model.parameters(),
            betas=(self.keys["optimizer.beta1"], self.keys["optimizer.beta2"]),
            eps=self.keys["optimizer.eps"],
            weight_decay=self.keys["optimizer.weight_decay"],
        )

    def learning_rate(self, step: int) -> float:
        """Of step 1, 2, ...: a linear warm-up, a plateau, and a linear decay to the floor."""
        keys, total = self.keys, len(self.steps)
        if step <= (warm_up := keys["lr_scheduler.warmup_steps"]):
            return keys["optimizer.lr"] * step / warm_up
        decay = round(total * keys["lr_scheduler.decay_ratio"])
        floor = keys["lr_scheduler.min_lr_factor"]
        left = min(1.0, (total - step + 1) / decay) if decay else 1.0
        return keys["optimizer.lr"] * (floor + (1 - floor) * left)

    def update(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch, lr: float
    ) -> None:
        optimizer.zero_grad()
        self.loss(model, batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), self.keys["training.max_norm"])
        optimizer.param_groups[0]["lr"] = lr
        optimizer.step()


class UpdatesReference(Reference):
    """Several optimizer steps per batch, with the clip against the policy before the first."""

    def train_step(self, step: int, batch: Batch) -> None:
        for part in self.parts(batch):
            super().train_step(step, part)

    def parts(self, batch: Batch) -> list[Batch]:
        groups = torch.arange(len(batch)).view(-1, self.keys["rl.samples_per_prompt"])
        runs = groups.tensor_split(self.keys["rl.updates_per_batch"])
        return [batch.take(run.flatten()) for run in runs]

    def old_logprobs(self, logprobs: Tensor, batch: Batch) -> Tensor:
        return self.logprobs(self.policies[-1], batch).detach()


class SemiSyncReference(Reference):
    """A batch is a window. Every replica group takes part in every window."""

    def __init__(self, run: Path, keys: dict[str, Any], reward: Reward) -> None:
        super().__init__(run, keys, reward)
        models = [copy.deepcopy(self.model) for _ in range(keys["fault_tolerance.replica_groups"])]
        self.groups = [(model, self.adamw(model)) for model in models]
        diloco = keys["fault_tolerance.semi_sync_method"] == "diloco"
        lr = self.keys["fault_tolerance.outer_lr"] if diloco else 1.0
        momentum = self.keys["fault_tolerance.outer_momentum"] if diloco else 0.0
        self.optimizer = torch.optim.SGD(
            self.model.parameters(), lr, momentum, nesterov=momentum > 0
        )

    def train_step(self, step: int, batch: Batch) -> None:
        for base in self.model.parameters():
            base.grad = torch.zeros_like(base)
        shares = batch.split(len(self.groups))
        for (model, optimizer), share in zip(self.groups, shares, strict=True):
            model.load_state_dict(self.model.state_dict())
            for part in share.split(self.keys["fault_tolerance.sync_steps"]):
                self.update(model, optimizer, part, self.learning_rate(step))
            for base, local in zip(self.model.parameters(), model.parameters(), strict=True):
                base.grad += (base - local).detach() * (len(share) / len(batch))
        self.optimizer.step()


@torch.no_grad()
def served_steps(reference: Reference) -> dict[int, int]:
    """The step whose weights each version had in the engines. All tokens of a version must have
    the log-probs of that one step, and it must not be too old for their batch."""
    served = {}
    for step in reference.steps:
        batch = reference.batch(step)
        errors = {
            old: (reference.logprobs(reference.policies[old], batch) - batch.engine_logprobs).abs()
            for old in range(max(0, step - 1 - reference.keys["rl.max_policy_age"]), step)
        }
        for version in batch.versions[batch.mask].unique().tolist():
            tokens = batch.mask & (batch.versions == version)
            error, old = min((float(each[tokens].max()), old) for old, each in errors.items())
            assert error < LOGPROB_LIMIT, f"version {version} in step {step}"
            assert served.setdefault(version, old) == old, f"version {version} in step {step}"
    return served


def _mean_by_sample(values: Tensor, mask: Tensor) -> Tensor:
    return (values * mask).sum(1) / mask.sum(1).clamp(min=1)
