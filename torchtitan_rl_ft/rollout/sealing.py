"""Builds a sealed batch from accepted prompt groups: advantages, masks, loss weights, ages."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from torchtitan_rl_ft.events.episodes import EpisodeSums
from torchtitan_rl_ft.journal.records import (
    LOSS_DIVISOR,
    PER_TOKEN,
    TEACHER_LOGPROBS,
    StreamedBatch,
    episode_of,
)
from torchtitan_rl_ft.journal.store import PromptGroup
from torchtitan_rl_ft.rewards.scores import RewardLog, reward_metrics
from torchtitan_rl_ft.rollout.advantages import (
    AdvantageNorm,
    OwnAdvantages,
    group_advantages,
    has_signal,
)
from torchtitan_rl_ft.samples import NOT_SAMPLED, Sample

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.sections import RLSection, RolloutSection

LossNorm = Literal["token", "sample"] | int
"""`rl.loss_norm`, with a number in the place of "constant"."""

# Arrays of an accepted group in the journal; S samples (episodes), R rows, T tokens.
GROUP_ARRAYS: dict[str, Any] = {
    "tokens": np.int32,  # [T] prompt then response of each row
    "sample_offsets": np.int64,  # [R + 1]
    "prompt_lens": np.int32,  # [R]
    "episode_of": np.int32,  # [R] ascending from 0; absent if each episode has one row
    "logprobs": np.float32,  # [T] 0 on prompts and observations
    "versions": np.int32,  # [T] -1 on prompts and observations
    TEACHER_LOGPROBS: np.float32,  # [T] from teacher.py; absent without a teacher
    "rewards": np.float32,  # [S] NaN where there is none
    "truncated": np.uint8,  # [S] 1: cut at the length limit
}


def group_arrays(
    prompts: Sequence[Sequence[int]],
    samples: Sequence[Sample],
    rewards: Sequence[float],
    episodes: Sequence[int] = (),
) -> dict[str, np.ndarray]:
    """GROUP_ARRAYS of one prompt group. Each row has a prompt (usually the same object), a sample,
    and in `episodes` the index of its episode's reward. By default each row is an episode."""
    episodes = episodes or range(len(samples))
    distinct = {id(prompt): prompt for prompt in prompts}
    rows = list(zip(prompts, samples, strict=True))

    def joined(column: str, dtype: Any, on_prompt: int | None = None) -> np.ndarray:
        heads = {
            key: np.asarray(p, dtype) if on_prompt is None else np.full(len(p), on_prompt, dtype)
            for key, p in distinct.items()
        }
        parts = ((heads[id(p)], np.asarray(getattr(s, column), dtype)) for p, s in rows)
        return np.concatenate([part for pair in parts for part in pair])

    arrays = {
        "tokens": joined("output_ids", np.int32),
        "sample_offsets": np.cumsum([0, *(len(p) + len(s.output_ids) for p, s in rows)]),
        "prompt_lens": list(map(len, prompts)),
        "logprobs": joined("logprobs", np.float32, 0),
        "versions": joined("versions", np.int32, NOT_SAMPLED),
        "rewards": rewards,
        "truncated": np.bincount(episodes, [s.finish_reason == "length" for s in samples]) > 0,
    }
    if len(rows) > len(rewards):
        arrays["episode_of"] = episodes
    return {k: np.asarray(v, dtype=GROUP_ARRAYS[k]) for k, v in arrays.items()}


@dataclass(frozen=True)
class AcceptedGroup:
    group_id: int
    arrays: dict[str, np.ndarray]  # GROUP_ARRAYS
    min_version: int  # oldest policy version that sampled one of its tokens
    max_version: int
    reward_log: RewardLog = field(default_factory=dict)
    started_s: float | None = None  # monotonic; None if an earlier process rolled it out
    episodes: EpisodeSums = field(default_factory=dict)
    meta: dict[str, Any] = field(default_factory=dict)  # the rest of its `meta` in the journal

    @classmethod
    def restore(cls, group: PromptGroup) -> AcceptedGroup:
        """The group as the journal stores it."""
        assert group.min_version is not None and group.max_version is not None
        log = group.meta.get("reward_log", {})
        sums = group.meta.get("episodes", {})
        return cls(
            group.group_id, group.samples, group.min_version, group.max_version, log, episodes=sums
        )

    @cached_property
    def versions(self) -> set[int]:
        """The policy versions that sampled its tokens."""
        versions = self.arrays["versions"]
        changes = versions[versions != np.roll(versions, 1)]
        return {self.min_version, *np.unique(changes).tolist()} - {NOT_SAMPLED}


def _counts(flags: np.ndarray, offsets: np.ndarray) -> list[int]:
    """The number of set flags between each two offsets."""
    return [int(np.count_nonzero(flags[a:b])) for a, b in pairwise(offsets.tolist())]


class _MaskedGroup:
    """Which tokens of a group are trained on, and statistics of its sampled tokens."""

    def __init__(
        self,
        group: AcceptedGroup,
        age_of: Mapping[int, int],
        newest_only: bool,
        mask_truncated: bool,
    ) -> None:
        self.arrays = arrays = group.arrays
        self.rows = np.bincount(episode_of(arrays))  # [S]
        # An episode's rows are adjacent, so all below treats their tokens as one sample.
        offsets = arrays["sample_offsets"][np.cumsum([0, *self.rows])]
        starts = offsets[:-1]
        self.lengths = np.diff(offsets)
        response = arrays["versions"] != NOT_SAMPLED
        self.sampled = _counts(response, offsets)  # [S]
        finite = np.isfinite(arrays["logprobs"])
        self.mask = response & finite & np.isfinite(arrays["rewards"]).repeat(self.lengths)  # [T]
        if mask_truncated:
            self.mask &= (arrays["truncated"] == 0).repeat(self.lengths)
        ages = np.full(len(response), max(age_of.values()), np.int32)
        for version in group.versions:
            ages[arrays["versions"] == version] = age_of[version]
        if newest_only:
            youngest = [part.min() if len(part) else 0 for part in np.split(ages, starts[1:])]
            self.mask &= ages == np.repeat(youngest, self.lengths)
        self.trained = _counts(self.mask, offsets)  # [S]
        ages = ages[response]
        self.age_sum = int(ages.sum())
        self.age_max = int(ages.max(initial=0))
        self.bad_logprobs = int(np.count_nonzero(response & ~finite))

    def advantages(self, how: AdvantageNorm | OwnAdvantages) -> np.ndarray:
        if isinstance(how, OwnAdvantages):
            return how(self.arrays["rewards"], np.array(self.sampled), self.arrays["truncated"])
        return group_advantages(self.arrays["rewards"], how)

    def part(self, name: str, weights: np.ndarray) -> np.ndarray:
        """Its part of one of the batch's PER_TOKEN arrays. `weights` are its samples', [S]."""
        if name == "weights":
            return weights.repeat(self.lengths) * self.mask
        if name == "logprobs":
            return np.where(self.mask, self.arrays[name], 0.0)
        return self.mask if name == "loss_mask" else self.arrays[name]


def seal(
    groups: Sequence[AcceptedGroup],
    *,
    version: int,
    age_of: Callable[[int], int],
    advantage_norm: AdvantageNorm | OwnAdvantages,
    loss_norm: LossNorm,
    newest_version_only: bool = False,
    mask_truncated: bool = False,
) -> StreamedBatch:
    """The batch of `groups`, to be trained by policy `version`. The journal assigns its id.
    `age_of` gives the age of the tokens that a version sampled.

    A sample is an episode, however many rows it has. Each row gets its reward and advantage.

    Samples without a reward and tokens without a finite log-prob are masked out of the loss and of
    its denominator. `newest_version_only` also masks the tokens of a sample that are older than its
    newest ones, and `mask_truncated` the samples that were cut at a length limit.

    Tokens are handled group by group, so this adds one byte for each to the memory of `groups`.
    """
    versions = {v for group in groups for v in group.versions}
    ages = {v: age_of(v) for v in versions}
    masked = [_MaskedGroup(g, ages, newest_version_only, mask_truncated) for g in groups]
    sample_weights = _sample_weights(np.concatenate([m.trained for m in masked]), loss_norm)
    group_ends = np.cumsum([len(m.lengths) for m in masked[:-1]], dtype=int)
    weights = np.split(sample_weights, group_ends)
    rows = np.concatenate([m.rows for m in masked])
    lengths = [np.diff(g.arrays["sample_offsets"]) for g in groups]
    arrays = {
        "sample_offsets": np.cumsum(np.concatenate([[0], *lengths])),
        "prompt_lens": np.concatenate([g.arrays["prompt_lens"] for g in groups]),
        "rewards": np.concatenate([g.arrays["rewards"] for g in groups]).repeat(rows),
        "advantages": np.concatenate([m.advantages(advantage_norm) for m in masked]).repeat(rows),
        "group_ids": np.repeat([g.group_id for g in groups], list(map(len, lengths))),
    }
    meta = _meta(groups, masked, version)
    if isinstance(loss_norm, int):
        meta[LOSS_DIVISOR] = loss_norm
    if rows.max() > 1:
        arrays["episode_of"] = np.arange(len(rows)).repeat(rows)
        meta["samples"] = len(rows)

    def parts(name: str) -> Iterable[np.ndarray]:
        if name in arrays:
            return [arrays[name]]
        return (m.part(name, w) for m, w in zip(masked, weights, strict=True))

    sizes = {name: len(array) for name, array in arrays.items()}
    sizes |= dict.fromkeys(PER_TOKEN, int(arrays["sample_offsets"][-1]))
    if TEACHER_LOGPROBS not in groups[0].arrays:
        del sizes[TEACHER_LOGPROBS]
    return StreamedBatch(meta, sizes, parts)


def loss_norm_of(rl: RLSection, rollout: RolloutSection) -> LossNorm:
    return rollout.max_response_tokens if rl.loss_norm == "constant" else rl.loss_norm


def loss_weights(mask: np.ndarray, sample_of: np.ndarray, norm: LossNorm) -> np.ndarray:
    """Weights w, [T] float32, such that the objective of the batch is sum_t w_t l_t.

    "token": the mean over all trained tokens of the batch (DAPO, arXiv 2503.14476, eq. 8);
    "sample": the mean over samples of the mean over a sample's tokens (GRPO, arXiv 2402.03300,
    eq. 3). Samples without a trained token do not count in either.
    A number: the mean over all samples of a sample's sum, divided by that number (Dr. GRPO, arXiv
    2503.20783). All zero when nothing is trained.
    """
    return _sample_weights(np.bincount(sample_of, weights=mask), norm)[sample_of] * mask


def _sample_weights(trained: np.ndarray, norm: LossNorm) -> np.ndarray:
    """The weight of each sample's trained tokens, [N] float32, from their number."""
    if isinstance(norm, int):
        return np.full(len(trained), 1 / (len(trained) * norm), np.float32)
    if norm == "token":
        return np.full(len(trained), 1 / max(trained.sum(), 1), np.float32)
    return (1 / np.maximum(trained, 1) / max(np.count_nonzero(trained), 1)).astype(np.float32)


def _meta(
    groups: Sequence[AcceptedGroup], masked: Sequence[_MaskedGroup], version_number: int
) -> dict[str, Any]:
    """Batch statistics."""
    given = np.concatenate([g.arrays["rewards"] for g in groups])
    rewards = given[np.isfinite(given)].astype(np.float64)
    lengths = np.concatenate([m.sampled for m in masked])
    tokens = int(lengths.sum())
    truncated = np.concatenate([g.arrays["truncated"] for g in groups])
    return {
        "reward/mean": _mean(rewards),
        "reward/std": float(rewards.std()) if len(rewards) else None,
        "reward/missing": len(given) - len(rewards),
        **reward_metrics(g.reward_log for g in groups),
        "policy_version": version_number,
        "policy_age/mean": sum(m.age_sum for m in masked) / tokens if tokens else None,
        "policy_age/max": max(m.age_max for m in masked),
        "response_tokens/mean": _mean(lengths),
        "response_tokens/max": int(lengths.max(initial=0)),
        "truncated/fraction": _mean(truncated),
        "zero_signal/fraction": _mean(
            np.array([not has_signal(g.arrays["rewards"]) for g in groups])
        ),
        "logprobs/non_finite": sum(m.bad_logprobs for m in masked),
        "groups": len(groups),
        "min_version": min(g.min_version for g in groups),
        "max_version": max(g.max_version for g in groups),
    }


def _mean(values: np.ndarray) -> float | None:
    return float(values.mean()) if len(values) else None
