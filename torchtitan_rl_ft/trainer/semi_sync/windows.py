"""One attempt at a window of semi-synchronous training. To the loop, a window is one step.

    exchange status (who has trained what) -> inner steps on this group's remaining samples
    -> all-reduce the weighted deltas and the coverage -> vote -> outer step

After a refused attempt the model holds the base again and the group's work is stashed
(window_work.py). The next attempt continues from it, so only a lost group's work is repeated.

With streaming (fragment_stream.py) the groups' work is mixed, so a refused attempt is
discarded. Retries do not stream, nor do windows with a group that is known to be slow. So a slow or
flapping group can cost the others their work only once.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import math
import time
from collections.abc import Callable

import numpy as np
import torch

from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.rerun import fingerprint
from torchtitan_rl_ft.trainer.replica.gradients import local_gradients, sum_over_groups
from torchtitan_rl_ft.trainer.replica.group import Quorum
from torchtitan_rl_ft.trainer.replica.shards import all_finite
from torchtitan_rl_ft.trainer.semi_sync import window_plan
from torchtitan_rl_ft.trainer.semi_sync.fragment_stream import FragmentStream, fragment_stream
from torchtitan_rl_ft.trainer.semi_sync.outer_optimizer import OuterOptimizer
from torchtitan_rl_ft.trainer.semi_sync.outer_sum import PendingSum, start_sum
from torchtitan_rl_ft.trainer.semi_sync.window_plan import Plan
from torchtitan_rl_ft.trainer.semi_sync.window_work import WindowWork
from torchtitan_rl_ft.trainer.step import coverage
from torchtitan_rl_ft.trainer.step.attempt import Attempt, Result, Work
from torchtitan_rl_ft.trainer.step.coverage import CoverageError
from torchtitan_rl_ft.version import Version

logger = logging.getLogger(__name__)

PEERS_LOST = "another rank of this group lost its peers"


class WindowAttempt:
    def __init__(
        self,
        attempt: Attempt,
        *,
        link: GroupLink,
        outer: OuterOptimizer,
        inner_update: Callable[[], None],
        optimizer_tensors: Callable[[], list[torch.Tensor]],
    ) -> None:
        """`inner_update` steps the inner optimizer, and `optimizer_tensors` returns its state."""
        self._attempt, self._group, self._config = attempt, attempt.group, attempt.group.config
        self._link, self._outer = link, outer
        self._inner_update = inner_update
        self._window = WindowWork(attempt.parameters, optimizer_tensors)
        self._stream = fragment_stream(attempt.parameters, outer, self._config)
        self._started_window: object = None  # the last window in which this group began to train
        self._repeats = False  # this attempt is not its first at that window
        self._non_finite_window: object = None  # the last one in which only this group diverged
        self._heal_requested = False

    def run(self, work: Work) -> Result:
        """After a commit, the parameters hold this group's own work until `outer_step`."""
        if self._heal_requested and work.quorum.heal is None:
            # There was no peer to heal from. At step 0, torchft would prefer an older state.
            self._group.set_step(work.claim.version.step)
        self._heal_requested = False
        self._window.open(_key(work), work.batch.n_samples, work.claim.n_logprobs)
        try:
            result = self._train(work)
        except BaseException:
            self._window.stash()
            raise
        if not result.committed:
            self._window.stash()
        return result

    def outer_step(self) -> None:
        """Move the base by the groups' mean pseudo-gradient, which the gradients hold."""
        with self._stream.carry_over() if self._stream else contextlib.nullcontext():
            self._window.close()
            self._outer.step()

    def abstain(self, batch: SealedBatch, quorum: Quorum) -> None:
        """Make the other groups refuse the window before they train."""
        size = window_plan.status_size(batch.n_samples, quorum.participants)
        self._attempt.sum_over_ranks(coverage.abstain(size, leader=self._attempt.dp.is_leader))
        self._group.should_commit(False)

    def replicated_tensors(self) -> dict[str, torch.Tensor]:
        """The tensors that are equal in all groups: the base and the outer optimizer's state."""
        names = self._outer.names()
        bases = zip(self._attempt.parameters, self._window.base(), strict=True)
        outer = {f"outer {name}": t for name, t in self._outer.tensors().items()}
        return {names[id(p)]: base for p, base in bases} | outer

    def own_tensors(self) -> list[torch.Tensor]:
        """What semi-sync training keeps on the device besides the model and its optimizer."""
        offsets = self._stream.offsets() if self._stream is not None else []
        return [*self._outer.tensors().values(), *self._window.stashed(), *offsets]

    def reset(self) -> None:
        """Forget the current window, because the model was healed or restored."""
        self._window.forget()
        if self._stream is not None:
            self._stream.reset()

    def _train(self, work: Work) -> Result:
        self._attempt.phases.enter("reduce")
        plan, cause = self._agree_on_plan(work)
        if plan is None:
            return self._attempt.vote(Result(cause=cause))
        self._repeats, self._started_window = self._started_window == _key(work), _key(work)
        if not plan.keeps[work.rank]:
            logger.warning(
                "discarding this group's inner steps: another group has the same samples"
            )
            self._window.discard()
        batches = window_plan.inner_batches(
            np.flatnonzero(plan.owner == work.rank),
            work.batch.lengths(),
            participants=work.quorum.participants,
            sync_steps=self._config.sync_steps,
        )
        if self._stream is not None:
            if not plan.retry:
                return self._train_streamed(self._stream, work, plan, batches)
            self._stream.reset()
        non_finite = ""
        for samples in batches:
            non_finite = self._inner_step(work, samples) or non_finite
        return self._sync(work, plan, non_finite)

    def _train_streamed(
        self, stream: FragmentStream, work: Work, plan: Plan, batches: list[np.ndarray]
    ) -> Result:
        """A group with fewer batches than inner steps still takes part in every fragment's sync."""
        share = sum(map(len, batches)) / work.claim.n_samples
        non_finite, started_s = "", time.monotonic()
        for i in stream.steps(self._window.base(), share, functools.partial(self._start_sum, work)):
            if not self._link.all_agree(self._group.errored() is None):
                result = self._attempt.vote(Result(cause=self._attempt.failure() or PEERS_LOST))
                break
            if i < len(batches):
                non_finite = self._inner_step(work, batches[i]) or non_finite
            self._attempt.phases.enter("reduce")
        else:
            result = self._sync(work, plan, non_finite)
        if not result.committed:
            self._group.find_slow(work.quorum, started_s)
            logger.warning("the streamed window was refused; restarting it from its base")
            self._window.discard()
            stream.reset()
        return result

    def _agree_on_plan(self, work: Work) -> tuple[Plan | None, str]:
        """Returns the plan, or None and the reason why there is none."""
        slow_peer = self._group.peers.any_slow(work.quorum.members)
        vector = window_plan.status_vector(
            work.claim,
            rank=work.rank,
            participants=work.quorum.participants,
            done=self._window.totals.done,
            non_finite=self._non_finite_window == _key(work),
            retry=self._started_window == _key(work) or slow_peer,
            leader=self._attempt.dp.is_leader,
        )
        total = self._attempt.sum_over_ranks(vector)
        status, cause = None, self._attempt.failure()
        if not cause:
            try:
                status = window_plan.read_status(total, work.claim, work.quorum.participants)
            except CoverageError as e:
                cause = str(e)
        # The sum may have failed on one rank only, and inner steps need all ranks of the group.
        if not self._link.all_agree(status is not None) or status is None:
            return None, cause or PEERS_LOST
        return window_plan.plan(status, work.batch.lengths()), ""

    def _inner_step(self, work: Work, samples: np.ndarray) -> str:
        """Train on `samples`. If the loss or gradients are not finite, change nothing and return a
        description; the samples then remain to be trained."""
        attempt, totals, batch = self._attempt, self._window.totals, work.batch
        weight = float(_sum_by_sample(batch, batch.arrays["weights"])[samples].sum())
        if weight > 0:  # otherwise all their tokens are masked
            attempt.model.seed_step(totals.inner_steps)
            attempt.model.discard()
            attempt.phases.enter("forward_backward")
            # Weights that sum to 1 give the gradient the same scale as in synchronous training.
            arrays = {**batch.arrays, "weights": batch.arrays["weights"] / weight}
            views = work.views(samples, attempt.dp.degree)
            loss, logprobs = attempt.accumulate(dataclasses.replace(batch, arrays=arrays), views)
            stats = attempt.loss.take_stats()
            assert stats is not None
            norm = float(attempt.model.clip_grad_norm())
            if not self._link.all_agree(math.isfinite(loss) and math.isfinite(norm)):
                attempt.model.discard()
                return f"an inner step's loss ({loss}) or gradients (norm {norm}) are not finite"
            self._inner_update()
            totals.loss += loss * weight
            totals.stats += stats.cpu()
            if totals.logprobs is not None and logprobs is not None:
                totals.logprobs += logprobs
        totals.done[samples] = True
        totals.inner_steps += 1
        return ""

    def _sync(self, work: Work, plan: Plan, non_finite: str) -> Result:
        """The outer sync: all-reduce, proof and vote."""
        if not self._link.all_agree(all_finite(self._attempt.parameters)):
            non_finite = "parameters are not finite after the inner steps"
            self._window.discard()
        vector, diverged = self._all_reduce(work, non_finite=bool(non_finite))
        # The samples of a non-finite inner step are missing from the proof, so report that first.
        cause = ""
        if diverged.any():
            cause = f"{int(diverged.sum())} group(s): {non_finite or 'numbers are not finite'}"
        result = self._attempt.vote(self._attempt.check(work, vector, clip=False, non_finite=cause))
        # `numeric` implies that the sums succeeded on this rank. Rank 0 decides for its group.
        peers_finite = any(not diverged[r] for r in plan.workers() if r != work.rank)
        if self._link.ask(lambda: result.numeric and bool(diverged[work.rank]) and peers_finite):
            # Suspect the machine before the samples: heal, and leave this window to the peers.
            logger.warning("only this group's numbers are not finite; healing it from a peer")
            self._non_finite_window, self._heal_requested = _key(work), True
            self._window.discard()
            self._group.set_step(0)
        return result

    def _all_reduce(self, work: Work, *, non_finite: bool) -> tuple[torch.Tensor, torch.Tensor]:
        """Leave the mean pseudo-gradient in the gradients. Returns the summed coverage vector, and
        for each group whether its numbers are not finite."""
        attempt, totals, leader = self._attempt, self._window.totals, self._attempt.dp.is_leader
        attempt.phases.enter("reduce")
        attempt.model.discard()
        gradients = local_gradients(attempt.parameters)
        if not non_finite:
            # The shares of all groups sum to 1, or else the proof fails.
            share = float(totals.done.sum()) / work.claim.n_samples
            self._window.write_pseudo_gradients(gradients, share)
            if self._stream is not None:
                self._stream.exclude_offsets(gradients, share)
        own = fingerprint(totals.loss, gradients, with_total=False)
        # A slow group that has kept its work is on time for the retry, and still slow.
        with self._group.around_sum(work.quorum, last=not self._repeats):
            for fragment in self._outer.fragments:
                shards = local_gradients(fragment)
                sum_over_groups(shards, lambda flat: self._start_sum(work, flat).wait)
        vector = coverage.fill(
            work.claim,
            np.flatnonzero(totals.done) if leader else np.zeros(0, dtype=np.int64),
            rank=work.rank,
            nonce=work.nonce,
            leader=leader,
            nonfinite=non_finite,
            loss=totals.loss,
            stats=totals.stats,
            logprobs=totals.logprobs,
            row=attempt.guards.table_row(work.step, work.quorum, own, {}),
        )
        flags = torch.zeros(work.quorum.participants, dtype=torch.float64)
        flags[work.rank] = float(non_finite and leader)
        total = attempt.sum_over_ranks(torch.cat([vector, flags]))
        return total[: len(vector)], total[len(vector) :] > 0

    def _start_sum(self, work: Work, flat: torch.Tensor) -> PendingSum:
        quantize = self._config.should_quantize
        return start_sum(self._group, flat, work.quorum.participants, quantize=quantize)


def _key(work: Work) -> tuple[Version, str]:
    return work.claim.version, work.claim.digest


def _sum_by_sample(batch: SealedBatch, values: np.ndarray) -> np.ndarray:
    """`values` [T] summed over each sample, [N]."""
    samples = np.split(values, batch.arrays["sample_offsets"][1:])[:-1]
    return np.array([sample.sum(dtype=np.float64) for sample in samples])
