"""Builds a sealed batch from accepted prompt groups: advantages, masks, loss weights, ages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Literal

import numpy as np

from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.store import PromptGroup
from torchtitan_rl_ft.rewards.scores import RewardLog, reward_metrics
from torchtitan_rl_ft.rollout.advantages import group_advantages, has_signal
from torchtitan_rl_ft.samples import Sample

# Arrays of an accepted group in the journal; S samples, T tokens over the group's samples.
GROUP_ARRAYS: dict[str, Any] = {
    "tokens": np.int32,  # [T] prompt then response of each sample
    "sample_offsets": np.int64,  # [S + 1]
    "prompt_lens": np.int32,  # [S]
    "logprobs": np.float32,  # [T] 0 on prompts
    "versions": np.int32,  # [T] -1 on prompts
    "rewards": np.float32,  # [S] NaN where there is none
    "truncated": np.uint8,  # [S] 1: cut at the length limit
}


def group_arrays(
    prompt_ids: Sequence[int], samples: Sequence[Sample], rewards: Sequence[float]
) -> dict[str, np.ndarray]:
    """GROUP_ARRAYS of one prompt group."""
    n = len(prompt_ids)
    tokens, logprobs, versions, lengths = [], [], [], []
    for s in samples:
        tokens += [*prompt_ids, *s.output_ids]
        logprobs += [*[0.0] * n, *s.logprobs]
        versions += [*[-1] * n, *s.versions]
        lengths.append(n + len(s.output_ids))
    arrays = {
        "tokens": tokens,
        "sample_offsets": np.concatenate([[0], np.cumsum(lengths)]),
        "prompt_lens": [n] * len(samples),
        "logprobs": logprobs,
        "versions": versions,
        "rewards": rewards,
        "truncated": [s.finish_reason == "length" for s in samples],
    }
    return {k: np.asarray(v, dtype=GROUP_ARRAYS[k]) for k, v in arrays.items()}


@dataclass(frozen=True)
class AcceptedGroup:
    group_id: int
    arrays: dict[str, np.ndarray]  # GROUP_ARRAYS
    min_version: int  # oldest policy version that sampled one of its tokens
    max_version: int
    reward_log: RewardLog = field(default_factory=dict)
    started_s: float | None = None  # monotonic; None if an earlier process rolled it out

    @classmethod
    def restore(cls, group: PromptGroup) -> AcceptedGroup:
        """The group as the journal stores it."""
        assert group.min_version is not None and group.max_version is not None
        log = group.meta.get("reward_log", {})
        return cls(group.group_id, group.samples, group.min_version, group.max_version, log)

    @cached_property
    def versions(self) -> set[int]:
        """The policy versions that sampled its tokens."""
        return {self.min_version, *np.unique(self.arrays["versions"]).tolist()} - {-1}


def seal(
    groups: Sequence[AcceptedGroup],
    *,
    version: int,
    age_of: Callable[[int], int],
    advantage_norm: Literal["std", "none"],
    loss_norm: Literal["token", "sample"],
    newest_version_only: bool = False,
) -> SealedBatch:
    """The batch of `groups`, to be trained by policy `version`. The journal assigns its id.
    `age_of` gives the age of the tokens that a version sampled.

    Samples without a reward and tokens without a finite log-prob are masked out of the loss and of
    its denominator. `newest_version_only` also masks the tokens of a sample that are older than its
    newest ones.
    """
    arrays = {
        name: np.concatenate([g.arrays[name] for g in groups])
        for name in ("tokens", "prompt_lens", "logprobs", "versions", "rewards")
    }
    lengths = np.concatenate([np.diff(g.arrays["sample_offsets"]) for g in groups])
    offsets = np.concatenate([[0], np.cumsum(lengths)]).astype(np.int64)
    sample_of = np.repeat(np.arange(len(lengths)), lengths)  # [T]
    position = np.arange(offsets[-1]) - offsets[sample_of]

    response = position >= arrays["prompt_lens"][sample_of]
    finite = np.isfinite(arrays["logprobs"])
    judged = np.isfinite(arrays["rewards"])
    mask = response & finite & judged[sample_of]
    age_by_version = {v: age_of(v) for v in {v for g in groups for v in g.versions}}
    max_age = max(age_by_version.values())
    ages = np.full(len(mask), max_age, np.int32)
    for sampled_by, age in age_by_version.items():
        ages[arrays["versions"] == sampled_by] = age
    if newest_version_only:
        youngest = np.full(len(lengths), max_age, np.int32)
        np.minimum.at(youngest, sample_of, ages)
        mask &= ages == youngest[sample_of]
    arrays["logprobs"] = np.where(mask, arrays["logprobs"], 0.0).astype(np.float32)
    arrays |= {
        "sample_offsets": offsets,
        "loss_mask": mask.astype(np.uint8),
        "weights": loss_weights(mask, sample_of, loss_norm),
        "advantages": np.concatenate(
            [group_advantages(g.arrays["rewards"], advantage_norm) for g in groups]
        ),
        "group_ids": np.repeat(
            [g.group_id for g in groups], [len(g.arrays["rewards"]) for g in groups]
        ),
    }
    bad_logprobs = int((response & ~finite).sum())
    return SealedBatch(0, arrays, _meta(groups, arrays, ages[response], version, bad_logprobs))


def loss_weights(
    mask: np.ndarray, sample_of: np.ndarray, norm: Literal["token", "sample"]
) -> np.ndarray:
    """Weights w, [T] float32, such that the objective of the batch is sum_t w_t l_t.

    "token": the mean over all trained tokens of the batch (DAPO, arXiv 2503.14476, eq. 8);
    "sample": the mean over samples of the mean over a sample's tokens (GRPO, arXiv 2402.03300,
    eq. 3). Samples without a trained token do not count. All zero when nothing is trained.
    """
    weights = mask.astype(np.float64)
    if norm == "sample":
        per_sample = np.bincount(sample_of, weights=weights)
        weights = weights / np.maximum(per_sample[sample_of], 1.0)
        total = np.count_nonzero(per_sample)
    else:
        total = weights.sum()
    return (weights / max(total, 1)).astype(np.float32)


def _meta(
    groups: Sequence[AcceptedGroup],
    arrays: dict[str, np.ndarray],
    ages: np.ndarray,
    version: int,
    bad_logprobs: int,
) -> dict[str, Any]:
    """Batch statistics. `ages` are those of the response tokens."""
    rewards = arrays["rewards"][np.isfinite(arrays["rewards"])].astype(np.float64)
    lengths = np.diff(arrays["sample_offsets"]) - arrays["prompt_lens"]
    truncated = np.concatenate([g.arrays["truncated"] for g in groups])
    return {
        "reward/mean": _mean(rewards),
        "reward/std": float(rewards.std()) if len(rewards) else None,
        "reward/missing": int(len(arrays["rewards"]) - len(rewards)),
        **reward_metrics(g.reward_log for g in groups),
        "policy_version": version,
        "policy_age/mean": _mean(ages),
        "policy_age/max": int(ages.max(initial=0)),
        "response_tokens/mean": _mean(lengths),
        "response_tokens/max": int(lengths.max(initial=0)),
        "truncated/fraction": _mean(truncated),
        "zero_signal/fraction": _mean(
            np.array([not has_signal(g.arrays["rewards"]) for g in groups])
        ),
        "logprobs/non_finite": bad_logprobs,
        "groups": len(groups),
        "min_version": min(g.min_version for g in groups),
        "max_version": max(g.max_version for g in groups),
    }


def _mean(values: np.ndarray) -> float | None:
    return float(values.mean()) if len(values) else None
