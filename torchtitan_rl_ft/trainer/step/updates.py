"""One attempt at a batch with several optimizer updates. To the ledger, the batch is one step.

    old log-probs of the later updates' samples, without gradients; their routes, for replay
    forward, backward, all-reduce, coverage proof  <--+
    optimizer step, unless this is the last update ---+
    vote; the loop then applies the last update

The training state is copied to the host before it first changes, and a refused attempt restores
it. Heals, checkpoints and publishing therefore see only committed states.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.models.token_records.routes import ROUTES
from torchtitan_rl_ft.trainer.checkpoint.host_copy import Buffer, HostCopy
from torchtitan_rl_ft.trainer.errors import until_it_fits
from torchtitan_rl_ft.trainer.losses.micro_batch import MicroBatch
from torchtitan_rl_ft.trainer.routing_replay import Routes
from torchtitan_rl_ft.trainer.step.attempt import Attempt, Result, Update, Work


class Updates:
    def __init__(
        self, attempt: Attempt, count: int, step_optimizer: Callable[[], None], host_copy: HostCopy
    ) -> None:
        """`host_copy` covers all that `step_optimizer` changes."""
        self._attempt, self._count, self._link = attempt, count, attempt.link
        self._step_optimizer, self._copy = step_optimizer, host_copy
        self.abstain = attempt.abstain  # the others stop after their first update
        self._before: Buffer | None = None  # once this attempt has changed the state

    def run(self, work: Work) -> Result:
        """After a commit, the parameters hold the gradients of the last update."""
        self._before, result = None, Result()
        try:
            result = self._attempt.vote(self._train(work))
        finally:
            if result.committed:
                self._copy.changed()
            elif self._before is not None:
                self._copy.put_back(self._before)
        return result

    def _train(self, work: Work) -> Result:
        attempt, results = self._attempt, []
        attempt.phases.enter("forward_backward")
        first, *later = split(work, self._count)
        parts = [first, *(until_it_fits(partial(self._run_old_policy, part)) for part in later)]
        for part in parts:
            if results:
                self._apply_gradients()
            attempt.model.seed_step(part.update.index)
            local = attempt.forward_backward(part)
            results.append(result := attempt.check(part, attempt.all_reduce(part, local)))
            # A sum can fail on one rank only, and the next update needs all ranks of the group.
            if not self._link.all_agree(result.outcome is not None and not result.cause):
                cause = result.cause or attempt.failure() or "another rank refused it"
                where = f"update {len(results)} of {len(parts)}"
                return _with_findings(replace(result, cause=f"{where}: {cause}"), results)
        return _with_findings(_combined(parts, results), results)

    def _run_old_policy(self, part: Work) -> Work:
        """`part` with its old log-probs and routes. Each rank runs the micro-batches that it will
        train, so nothing is exchanged."""
        attempt, old, replay = self._attempt, part.update.old_logprobs, self._attempt.model.replay
        assert old is not None
        if part.batch.has_records(ROUTES):  # every pass replays the engine's
            replay = None
        routes = None if replay is None else Routes(replay.positions)
        update = replace(part.update, routes=routes, reruns=attempt.reruns(part))
        part = replace(part, update=update)

        def run(micro_batch: MicroBatch) -> list[torch.Tensor]:
            logprobs = attempt.model.logprobs(micro_batch, with_masses=True)
            return [logprobs] if replay is None else [logprobs, replay.routers.take()]

        for micro_batch, (logprobs, *chosen) in attempt.run_micro_batches(
            attempt.micro_batches(part), run
        ):
            micro_batch.scatter(part.batch, logprobs, old)
            if routes is not None:
                routes.record(micro_batch, *chosen)
        return part

    def _apply_gradients(self) -> None:
        # Not the phase "optimizer", which tells readers of the events that the step is committed.
        self._attempt.phases.enter("forward_backward")
        self._before = self._copy.take()
        self._step_optimizer()
        self._attempt.model.discard()


def split(work: Work, count: int) -> list[Work]:
    """The work of each update. It depends on the batch alone, not on the groups or ranks."""
    batch, parts = work.batch, []
    old = np.zeros((batch.n_tokens, 2), np.float32)
    spans = _spans(batch, count)
    for index, span in enumerate(spans):
        update = Update(
            index,
            last=index == len(spans) - 1,
            weight=batch.share_of(np.array(span)) or 1.0,
            old_logprobs=old if index else None,
        )
        skipped = work.skipped[np.isin(work.skipped, span)]
        claim = replace(work.claim, span=span)
        parts.append(replace(work, claim=claim, skipped=skipped, update=update))
    return parts


def _spans(batch: SealedBatch, count: int) -> list[range]:
    """Runs of whole prompt groups, as even as possible. A batch of fewer groups has fewer runs."""
    ids = batch.arrays["group_ids"]
    starts = np.flatnonzero(np.r_[True, ids[1:] != ids[:-1]])
    firsts = [int(run[0]) for run in np.array_split(starts, min(count, len(starts)))]
    return list(map(range, firsts, [*firsts[1:], batch.n_samples]))


def _combined(parts: list[Work], results: list[Result]) -> Result:
    """The result of the whole batch, with the gradient norm of the update that had the largest."""
    outcomes = [result.outcome for result in results if result.outcome is not None]
    outcome = replace(
        outcomes[-1],
        loss=sum(o.loss * part.update.weight for part, o in zip(parts, outcomes, strict=True)),
        stats=np.sum([o.stats for o in outcomes], axis=0),
        owners=np.sum([o.owners for o in outcomes], axis=0),
        logprobs=np.sum([o.logprobs for o in outcomes], axis=0),
    )
    return replace(results[np.argmax([r.grad_norm for r in results])], outcome=outcome)


def _with_findings(result: Result, results: list[Result]) -> Result:
    """`result` with what the numeric guards found in all of `results`."""
    findings = [finding for r in results for finding in r.comparison.ruling.findings]
    ruling = replace(result.comparison.ruling, findings=findings)
    return replace(result, comparison=replace(result.comparison, ruling=ruling))
