"""Takes a random share of a sealed batch's prompt groups."""

from __future__ import annotations

import numpy as np

from torchtitan_rl_ft.journal.batch_records import PLACE_ARRAYS
from torchtitan_rl_ft.journal.dump_files import SAMPLE_INDICES
from torchtitan_rl_ft.journal.records import LOSS_DIVISOR, PER_TOKEN, SealedBatch, episode_of
from torchtitan_rl_ft.rollout.sealing import LossNorm, loss_weights

_PER_SAMPLE = ("prompt_lens", "advantages", "rewards", "group_ids", *PLACE_ARRAYS)


def subsample(
    batch: SealedBatch,
    share: float,
    *,
    seed: int,
    step: int,
    loss_norm: LossNorm,
) -> SealedBatch:
    """Keep `share` of the prompt groups (at least one), chosen by (seed, step), in their order.

    Advantages stay as they are; the loss weights are normalized again. `share` = 1 returns `batch`.
    """
    if share == 1:
        return batch
    a = batch.arrays
    groups = np.unique(a["group_ids"])
    count = max(1, round(share * len(groups)))
    kept = np.random.default_rng([seed, step]).choice(groups, count, replace=False)
    samples = np.flatnonzero(np.isin(a["group_ids"], kept))
    lengths = batch.lengths()
    tokens = np.isin(np.repeat(np.arange(batch.n_samples), lengths), samples)
    arrays = {name: a[name][samples] for name in _PER_SAMPLE if name in a}
    arrays |= {name: a[name][tokens] for name in PER_TOKEN if name in a}
    arrays["sample_offsets"] = np.concatenate([[0], np.cumsum(lengths[samples])]).astype(np.int64)
    _, firsts, episodes = np.unique(episode_of(a)[samples], return_index=True, return_inverse=True)
    sample_of, rewards = episodes.repeat(lengths[samples]), arrays["rewards"][firsts]
    arrays["weights"] = loss_weights(arrays["loss_mask"] > 0, sample_of, loss_norm)
    judged = rewards[np.isfinite(rewards)].astype(np.float64)
    meta = batch.meta | {
        "groups": count,
        "reward/mean": float(judged.mean()) if len(judged) else None,
        "reward/std": float(judged.std()) if len(judged) else None,
        "reward/missing": len(rewards) - len(judged),
        SAMPLE_INDICES: samples.tolist(),
    }
    meta.pop(LOSS_DIVISOR, None)
    if isinstance(loss_norm, int):
        meta[LOSS_DIVISOR] = loss_norm
    if "episode_of" in a:
        arrays["episode_of"], meta["samples"] = episodes.astype(np.int32), len(rewards)
    return SealedBatch(batch.batch_id, arrays, meta, batch.stored_records)
