"""Computes the arrays of a training batch from its prompt groups.

`group_arrays` packs one scored group for the journal. `seal` joins several such groups, and adds
advantages, the loss mask, loss weights and statistics. Nothing here has side effects;
batch_builder.py stores the result.

In shapes, S is the number of samples (episodes), R of sequences, and T of tokens. An
episode has one sequence, except that an agent's can have several.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from torchtitan_rl_ft.base.events.episodes import EpisodeSums
from torchtitan_rl_ft.journal.batch_records import PLACE_ARRAYS, RECORD_KEYS
from torchtitan_rl_ft.journal.records import (
    LOSS_DIVISOR,
    PER_TOKEN,
    TEACHER_LOGPROBS,
    StreamedBatch,
    episode_of,
)
from torchtitan_rl_ft.journal.samples import NOT_SAMPLED, Sample
from torchtitan_rl_ft.journal.store import PromptGroup
from torchtitan_rl_ft.rollout.advantages import (
    AdvantageNorm,
    OwnAdvantages,
    group_advantages,
    has_signal,
    with_penalties_in,
)
from torchtitan_rl_ft.task.rewards.scores import RewardLog, reward_metrics

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.sections import RLSection, RolloutSection

LossNorm = Literal["token", "sample"] | int
"""How the loss is averaged. This is the value of `rl.loss_norm`, except that "constant" is replaced
by the number to divide by."""

# These are the arrays that the journal stores for an accepted group, with their types. In the
# shapes, S counts samples (episodes), R their sequences, and T the tokens of all sequences.
GROUP_ARRAYS: dict[str, Any] = {
    # [T] Each sequence has its prompt's tokens, followed by its response's.
    "tokens": np.int32,
    # [R + 1] Sequence i has the tokens from offset i up to offset i + 1.
    "sample_offsets": np.int64,
    # [R] This many tokens at the start of each sequence are its prompt.
    "prompt_lens": np.int32,
    # [R] This numbers each sequence's episode, ascending from 0. It is absent if no episode has
    # more than one sequence.
    "episode_of": np.int32,
    # [T] These are the engines' log-probs of the sampled tokens. Prompts and observations have 0.
    "logprobs": np.float32,
    # [T] This is the policy version that sampled each token. Prompts and observations have -1.
    "versions": np.int32,
    # [T] These are the teacher model's log-probs, for distillation (see teacher.py). They are
    # absent without a teacher.
    TEACHER_LOGPROBS: np.float32,
    # [S] An unscored sample has NaN as its reward.
    "rewards": np.float32,
    # [S] A sample that was cut at the length limit has 1, and any other has 0.
    "truncated": np.uint8,
    # [R] These say where each sequence's records are (see group_records.py), if the job needs any.
    **dict.fromkeys(PLACE_ARRAYS, np.int64),
}


def group_arrays(
    prompts: Sequence[Sequence[int]],
    samples: Sequence[Sample],
    rewards: Sequence[float],
    episodes: Sequence[int] = (),
) -> dict[str, np.ndarray]:
    """Pack one scored prompt group into the arrays that GROUP_ARRAYS describes.

    Args:
        prompts: The prompt tokens of each sequence. Sequences usually share one object, which is
            then converted only once.
        samples: The tokens that follow the prompt in each sequence.
        rewards: The reward of each episode.
        episodes: The index of each sequence's episode. By default, each sequence is an episode of
            its own.
    """
    episodes = episodes or range(len(samples))
    distinct = {id(prompt): prompt for prompt in prompts}
    sequences = list(zip(prompts, samples, strict=True))

    def joined(column: str, dtype: Any, on_prompt: int | None = None) -> np.ndarray:
        """Concatenate one per-token field over all sequences.

        Prompt positions get the value `on_prompt`, or the prompt's own tokens if that is None.
        """
        heads = {
            key: np.asarray(p, dtype) if on_prompt is None else np.full(len(p), on_prompt, dtype)
            for key, p in distinct.items()
        }
        parts = ((heads[id(p)], np.asarray(getattr(s, column), dtype)) for p, s in sequences)
        return np.concatenate([part for pair in parts for part in pair])

    arrays = {
        "tokens": joined("output_ids", np.int32),
        "sample_offsets": np.cumsum([0, *(len(p) + len(s.output_ids) for p, s in sequences)]),
        "prompt_lens": list(map(len, prompts)),
        "logprobs": joined("logprobs", np.float32, 0),
        "versions": joined("versions", np.int32, NOT_SAMPLED),
        "rewards": rewards,
        "truncated": np.bincount(episodes, [s.finish_reason == "length" for s in samples]) > 0,
    }
    if len(sequences) > len(rewards):
        arrays["episode_of"] = episodes
    return {k: np.asarray(v, dtype=GROUP_ARRAYS[k]) for k, v in arrays.items()}


@dataclass(frozen=True)
class AcceptedGroup:
    """A scored prompt group that is ready to be sealed into a batch."""

    group_id: int
    arrays: dict[str, np.ndarray]
    """The group's tokens and rewards, as GROUP_ARRAYS describes them."""

    min_version: int
    """The oldest policy version that sampled one of the group's tokens."""

    max_version: int
    reward_log: RewardLog = field(default_factory=dict)
    started_s: float | None = None
    """When the group started, on the monotonic clock. It is None if an earlier process generated
    the group."""

    episodes: EpisodeSums = field(default_factory=dict)
    meta: dict[str, Any] = field(default_factory=dict)
    """The metadata to store with the group in the journal, besides `reward_log` and `episodes`."""

    @classmethod
    def restore(cls, group: PromptGroup) -> AcceptedGroup:
        """Rebuild an accepted group from its record in the journal, after a restart."""
        assert group.min_version is not None and group.max_version is not None
        log = group.meta.get("reward_log", {})
        sums = group.meta.get("episodes", {})
        meta = {k: v for k, v in group.meta.items() if k not in ("reward_log", "episodes")}
        versions = group.min_version, group.max_version
        return cls(group.group_id, group.samples, *versions, log, episodes=sums, meta=meta)

    @cached_property
    def versions(self) -> set[int]:
        """All policy versions that sampled one of the group's tokens."""
        versions = self.arrays["versions"]
        # Neighbouring tokens mostly have the same version, so look only at the tokens where the
        # version changes.
        changes = versions[versions != np.roll(versions, 1)]
        return {self.min_version, *np.unique(changes).tolist()} - {NOT_SAMPLED}


def _counts(flags: np.ndarray, offsets: np.ndarray) -> list[int]:
    """Count the true `flags` in each segment between two consecutive `offsets`."""
    return [int(np.count_nonzero(flags[a:b])) for a, b in pairwise(offsets.tolist())]


class _MaskedGroup:
    """One group with its loss mask, which says which tokens are trained on, and with token counts.

    Attributes:
        sequences: [S] The number of sequences of each sample.
        lengths: [S] The number of tokens of each sample, including prompts and observations.
        sampled: [S] The number of tokens of each sample that the model sampled.
        trained: [S] The number of tokens of each sample that are trained on.
        mask: [T] Whether each token is trained on.
    """

    def __init__(
        self,
        group: AcceptedGroup,
        age_of: Mapping[int, int],
        newest_only: bool,
        mask_truncated: bool,
    ) -> None:
        self.arrays = arrays = group.arrays
        self._scores, self._log = group.meta.get("scores"), group.reward_log
        self.sequences = np.bincount(episode_of(arrays))
        # An episode's sequences are adjacent, so these offsets span whole episodes. The code below
        # thus treats all sequences of an episode as one sample.
        offsets = arrays["sample_offsets"][np.cumsum([0, *self.sequences])]
        starts = offsets[:-1]
        self.lengths = np.diff(offsets)
        response = arrays["versions"] != NOT_SAMPLED
        self.sampled = _counts(response, offsets)
        finite = np.isfinite(arrays["logprobs"])
        self.mask = response & finite & np.isfinite(arrays["rewards"]).repeat(self.lengths)
        if mask_truncated:
            self.mask &= (arrays["truncated"] == 0).repeat(self.lengths)
        ages = np.full(len(response), max(age_of.values()), np.int32)
        for version in group.versions:
            ages[arrays["versions"] == version] = age_of[version]
        if newest_only:
            youngest = [part.min() if len(part) else 0 for part in np.split(ages, starts[1:])]
            self.mask &= ages == np.repeat(youngest, self.lengths)
        self.trained = _counts(self.mask, offsets)
        ages = ages[response]
        self.age_sum = int(ages.sum())
        self.age_max = int(ages.max(initial=0))
        self.bad_logprobs = int(np.count_nonzero(response & ~finite))

    def advantages(self, how: AdvantageNorm | OwnAdvantages) -> np.ndarray:
        if isinstance(how, OwnAdvantages):
            lengths, truncated = np.array(self.sampled), self.arrays["truncated"]
            rewards, scores = self.arrays["rewards"], self._scores
            if scores is not None:
                scores = with_penalties_in(scores, rewards, self._log)
            return how(rewards, lengths, truncated, scores)
        return group_advantages(self.arrays["rewards"], how)

    def part(self, name: str, weights: np.ndarray) -> np.ndarray:
        """Return this group's part of the batch's per-token array `name`.

        `weights` has the loss weight of each of the group's samples, [S].
        """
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
    record_keys: Sequence[str] = (),
) -> StreamedBatch:
    """Build a training batch from `groups`. The journal later assigns its id.

    A sample is a whole episode, however many sequences it has. Each sequence gets its episode's
    reward and advantage. Unscored samples, and tokens without a finite log-prob, are left out of
    the loss and of its denominator.

    The batch's per-token arrays are produced group by group while it is written. Sealing therefore
    needs only one more byte per token than `groups` already take.

    Args:
        groups: The prompt groups of the batch.
        version: The version number of the policy that will train on the batch.
        age_of: Given a policy version, returns the age in steps of the tokens that it sampled.
        advantage_norm: How advantages are computed from a group's rewards.
        loss_norm: How the loss is averaged; see `loss_weights`.
        newest_version_only: Whether to train only on those tokens of a sample that its newest
            policy sampled.
        mask_truncated: Whether to leave out the samples that were cut at a length limit.
        record_keys: The kinds of records that the batch offers. Every group must have them.
    """
    versions = {v for group in groups for v in group.versions}
    ages = {v: age_of(v) for v in versions}
    masked = [_MaskedGroup(g, ages, newest_version_only, mask_truncated) for g in groups]
    sample_weights = _sample_weights(np.concatenate([m.trained for m in masked]), loss_norm)
    group_ends = np.cumsum([len(m.lengths) for m in masked[:-1]], dtype=int)
    weights = np.split(sample_weights, group_ends)
    sequences = np.concatenate([m.sequences for m in masked])
    lengths = [np.diff(g.arrays["sample_offsets"]) for g in groups]
    arrays = {
        "sample_offsets": np.cumsum(np.concatenate([[0], *lengths])),
        "prompt_lens": np.concatenate([g.arrays["prompt_lens"] for g in groups]),
        "rewards": np.concatenate([g.arrays["rewards"] for g in groups]).repeat(sequences),
        "advantages": np.concatenate([m.advantages(advantage_norm) for m in masked]).repeat(
            sequences
        ),
        "group_ids": np.repeat([g.group_id for g in groups], list(map(len, lengths))),
    }
    meta = _meta(groups, masked, version)
    if isinstance(loss_norm, int):
        meta[LOSS_DIVISOR] = loss_norm
    if record_keys:
        meta[RECORD_KEYS] = sorted(record_keys)
        arrays |= {name: np.concatenate([g.arrays[name] for g in groups]) for name in PLACE_ARRAYS}
    if sequences.max() > 1:
        arrays["episode_of"] = np.arange(len(sequences)).repeat(sequences)
        meta["samples"] = len(sequences)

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
    """Return `rl.loss_norm`, with "constant" replaced by the response length limit."""
    return rollout.max_response_tokens if rl.loss_norm == "constant" else rl.loss_norm


def loss_weights(mask: np.ndarray, sample_of: np.ndarray, norm: LossNorm) -> np.ndarray:
    """Return each token's weight w, [T] float32, such that the batch's loss is sum_t w_t l_t.

    `mask` marks the trained tokens, and `sample_of` gives each token's sample. All weights are zero
    if no token is trained. `norm` selects the average:

    * "token" is the mean over all trained tokens of the batch (DAPO, arXiv 2503.14476, eq. 8).
    * "sample" is the mean over samples of the mean over a sample's tokens (GRPO, arXiv 2402.03300,
      eq. 3). Here, as with "token", a sample without a trained token does not count.
    * A number gives the mean over all samples of a sample's sum, divided by that number (Dr. GRPO,
      arXiv 2503.20783).
    """
    return _sample_weights(np.bincount(sample_of, weights=mask), norm)[sample_of] * mask


def _sample_weights(trained: np.ndarray, norm: LossNorm) -> np.ndarray:
    """Return the loss weight that the trained tokens of each sample get, [S] float32.

    `trained` has each sample's number of trained tokens.
    """
    if isinstance(norm, int):
        return np.full(len(trained), 1 / (len(trained) * norm), np.float32)
    if norm == "token":
        return np.full(len(trained), 1 / max(trained.sum(), 1), np.float32)
    return (1 / np.maximum(trained, 1) / max(np.count_nonzero(trained), 1)).astype(np.float32)


def _meta(
    groups: Sequence[AcceptedGroup], masked: Sequence[_MaskedGroup], version_number: int
) -> dict[str, Any]:
    """Compute the batch's rewards, lengths and policy ages for the metrics of its step."""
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
