"""Builds what a group reports to the ledger about a committed step: the commit record and the
metrics."""

from __future__ import annotations

import numpy as np

from torchtitan_rl_ft.journal.records import CommitRecord, Share, next_token
from torchtitan_rl_ft.trainer.losses.policy_loss import Stat
from torchtitan_rl_ft.trainer.losses.skipping import trained_tokens
from torchtitan_rl_ft.trainer.replica.group import Quorum, trainer_name
from torchtitan_rl_ft.trainer.step.attempt import Work
from torchtitan_rl_ft.trainer.step.coverage import StepTotals


def commit_record(work: Work, outcome: StepTotals) -> CommitRecord:
    """Build the record of a committed step, with its new history id.

    Every group that commits the step computes the same record.
    """
    parent = work.claim.version.history_id
    digest = work.claim.digest
    return CommitRecord(
        step=work.step,
        batch_id=work.batch.batch_id,
        digest=digest,
        prev_token=parent,
        token=next_token(parent, digest, outcome.nonce),
        participants=work.quorum.participants,
        quorum_id=work.quorum.quorum_id,
        shares=shares(work.quorum, outcome.owners, work.batch.lengths()),
    )


def shares(quorum: Quorum, owners: np.ndarray, lengths: np.ndarray) -> tuple[Share, ...]:
    """Return how many samples and tokens each group has trained, in the order of the quorum.

    For each sample, `owners` has the quorum rank of its group, and `lengths` its number of tokens.
    """
    n = quorum.participants
    samples = np.bincount(owners, minlength=n)
    tokens = np.bincount(owners, weights=lengths, minlength=n)
    return tuple(
        Share(trainer_name(member), int(samples[rank]), int(tokens[rank]))
        for rank, member in enumerate(quorum.members[:n])
    )


def step_metrics(
    work: Work,
    outcome: StepTotals,
    grad_norm: float,
    rates: dict[str, float],
    seconds: dict[str, float],
) -> dict[str, float]:
    """Return the trainer's metrics of a step for `metrics.jsonl`. The ledger adds the metrics of
    the batch.

    Means are taken over the trained tokens of the whole batch, except those of skipped samples. The
    times, from `seconds` per phase, are this group's own.
    """
    tokens = outcome.stats[Stat.TOKENS]
    mean = outcome.stats / tokens if tokens else outcome.stats * 0.0
    timings = {f"time/{phase}_s": value for phase, value in seconds.items()}
    timings["time/wait_batch_s"] = timings.pop("time/waiting_for_batch_s", 0.0)
    return {
        "loss": outcome.loss,
        "grad_norm": grad_norm,
        "logprob_diff/mean": float(mean[Stat.ABS_LOGPROB_DIFF]),
        "ratio/mean": float(mean[Stat.RATIO]),
        "ratio/clipped": float(mean[Stat.CLIPPED]),
        "trust_region/masked": float(mean[Stat.MASKED]),
        "sample_ratio/masked": float(mean[Stat.SAMPLE_MASKED]),
        "kl/mean": float(mean[Stat.KL]),
        "entropy/mean": float(mean[Stat.ENTROPY]),
        "trained_tokens": float(tokens + trained_tokens(work.batch)[work.skipped].sum()),
        "skipped_samples": work.batch.episodes_in(work.skipped),
        "participants": float(outcome.groups),
        "lr": next(iter(rates.values()), 0.0),
        "time/step_s": sum(seconds.values()),
        **timings,
    }
