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

import dataclasses
import functools
import logging
import math
import time
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch

from torchtitan_rl_ft.base.liveness.thresholds import INNER_REACH
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.trainer.errors import until_it_fits
from torchtitan_rl_ft.trainer.guards.fingerprints import fingerprint
from torchtitan_rl_ft.trainer.guards.numeric import Comparison
from torchtitan_rl_ft.trainer.guards.rerun import Ruling, in_words, names
from torchtitan_rl_ft.trainer.replica.gradients import local_gradients, sum_over_groups
from torchtitan_rl_ft.trainer.replica.group import Quorum
from torchtitan_rl_ft.trainer.semi_sync import window_plan
from torchtitan_rl_ft.trainer.semi_sync.fragment_stream import FragmentStream
from torchtitan_rl_ft.trainer.semi_sync.inner_screen import InnerScreen, within_reach
from torchtitan_rl_ft.trainer.semi_sync.outer_sum import PendingSum, start_sum
from torchtitan_rl_ft.trainer.semi_sync.window_plan import Plan
from torchtitan_rl_ft.trainer.semi_sync.window_state import WindowState
from torchtitan_rl_ft.trainer.step import coverage
from torchtitan_rl_ft.trainer.step.attempt import Attempt, Refusal, Result, Work
from torchtitan_rl_ft.trainer.step.coverage import CoverageError

logger = logging.getLogger(__name__)

PEERS_LOST = "another rank of this group lost its peers"


class _Pass(NamedTuple):
    norm: float  # before clipping; infinite if the loss or a gradient is not finite on any rank
    loss: float  # in the batch's weights
    stats: torch.Tensor
    logprobs: np.ndarray | None


class WindowAttempt:
    def __init__(
        self,
        attempt: Attempt,
        state: WindowState,
        inner_update: Callable[[], None],
        step_size: Callable[[], float],
    ) -> None:
        """`inner_update` steps the inner optimizer. `step_size` returns about how far that can move
        one weight."""
        self._attempt, self._group, self._config = attempt, attempt.group, attempt.group.config
        self._link, self._outer = attempt.link, state.outer
        self._window, self._stream = state.work, state.stream
        self._inner_update, self._step_size = inner_update, step_size
        self._screen = InnerScreen(attempt.guards.rerun)
        self._started_window: object = None  # the last window in which this group began to train
        self._repeats = False  # this attempt is not its first at that window
        self._non_finite_window: object = None  # the last one in which only this group diverged
        self._heal_requested = False

    def run(self, work: Work) -> Result:
        """After a commit, the parameters hold this group's own work until the outer step."""
        self._attempt.state_check.verify()
        if self._heal_requested and work.quorum.heal is None:
            # There was no peer to heal from. At step 0, torchft would prefer an older state.
            self._group.set_step(work.claim.version.step)
        self._heal_requested = False
        if self._screen.window != _key(work):
            self._screen = InnerScreen(self._attempt.guards.rerun, _key(work))
        self._window.open(_key(work), work.batch.n_samples, work.claim.n_logprobs)
        try:
            result = self._train(work)
        except BaseException:
            self._window.stash()
            raise
        if not result.committed:
            self._window.stash()
        return result

    def abstain(self, batch: SealedBatch, quorum: Quorum) -> None:
        """Make the other groups refuse the window before they train."""
        size = window_plan.status_size(batch.n_samples, quorum.participants)
        self._attempt.sum_over_ranks(coverage.abstain(size, leader=self._attempt.dp.is_leader))
        self._group.should_commit(False)

    def _train(self, work: Work) -> Result:
        self._attempt.phases.enter("reduce")
        plan, cause = self._agree_on_plan(work)
        if plan is None:
            return self._attempt.vote(Result(cause=cause))
        for suspect, samples in plan.doubts:
            result = self._arbitrate(work, suspect, samples)
            if result.cause:
                return self._attempt.vote(result)
        self._repeats, self._started_window = self._started_window == _key(work), _key(work)
        if not plan.keeps[work.rank]:
            logger.info("discarding this group's inner steps: another group has the same samples")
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
        for samples in batches:
            self._inner_step(work, samples)
        return self._sync(work, plan)

    def _train_streamed(
        self, stream: FragmentStream, work: Work, plan: Plan, batches: list[np.ndarray]
    ) -> Result:
        """A group with fewer batches than inner steps still takes part in every fragment's sync."""
        share = work.batch.episodes_in(plan.owner == work.rank) / work.batch.episodes_in()
        started_s, start = time.monotonic(), functools.partial(self._start_sum, work)
        for i in stream.steps(self._window.base(), share, start, self._reach()):
            if not self._link.all_agree(self._group.errored() is None):
                result = self._attempt.vote(Result(cause=self._attempt.failure() or PEERS_LOST))
                break
            if i < len(batches):
                self._inner_step(work, batches[i])
            self._attempt.phases.enter("reduce")
        else:
            result = self._sync(work, plan)
        if not result.committed:
            self._group.find_slow(work.quorum, started_s)
            logger.info("the streamed window was refused; restarting it from its base")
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
            doubted=self._screen.doubted,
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

    def _arbitrate(self, work: Work, suspect: int, samples: np.ndarray) -> Result:
        """All groups compute the gradient of a suspect's `samples` from the base."""
        attempt = self._attempt
        self._window.stash()
        try:
            norm = self._pass(work, samples, inner_step=0).norm
        finally:
            self._window.open(_key(work), work.batch.n_samples, work.claim.n_logprobs)
        attempt.model.discard()
        attempt.phases.enter("reduce")
        vector = torch.zeros(work.quorum.participants + 1, dtype=torch.float64)
        if attempt.dp.is_leader:
            vector[work.rank] = norm
            vector[-1] = self._screen.doubted_norm if work.rank == suspect else 0.0
        with self._group.around_sum(work.quorum, last=False):
            *norms, seen = attempt.sum_over_ranks(vector).tolist()
        if not self._link.all_agree(self._group.errored() is None):
            return Result(cause=attempt.failure() or PEERS_LOST)
        ruling = self._screen.judge(work.quorum, suspect, seen, norms)
        return Result(cause=ruling.dispute, comparison=Comparison(ruling=ruling))

    def _pass(self, work: Work, samples: np.ndarray, inner_step: int) -> _Pass:
        """Leave the clipped gradient of `samples` in the parameters."""
        attempt, batch, weight = self._attempt, work.batch, work.batch.share_of(samples)
        attempt.model.seed_step(inner_step)
        attempt.model.discard()
        attempt.model.forget_images()
        attempt.phases.enter("forward_backward")
        # This gives the gradient the same scale as in synchronous training.
        arrays = {**batch.arrays, "weights": batch.arrays["weights"] / weight}
        views = work.views(samples, attempt.dp.degree)
        loss, logprobs = until_it_fits(
            lambda: attempt.accumulate(dataclasses.replace(batch, arrays=arrays), views),
            lambda: attempt.model.seed_step(inner_step),
        )
        stats = attempt.loss.take_stats()
        assert stats is not None
        norm = float(attempt.model.clip_grad_norm())
        norm = max(self._link.gather(norm if math.isfinite(loss + norm) else math.inf))
        return _Pass(norm, loss * weight, stats.cpu(), logprobs)

    def _inner_step(self, work: Work, samples: np.ndarray) -> None:
        """Train on `samples`. If the result is implausible, change nothing; the samples then remain
        to be trained."""
        totals, passes = self._window.totals, []

        def compute() -> float:
            passes.append(self._pass(work, samples, totals.inner_steps))
            return passes[-1].norm

        if work.batch.share_of(samples) > 0:  # otherwise all their tokens are masked
            if not self._screen.admits(samples, compute):
                self._attempt.model.discard()
                return
            self._inner_update()
            _, loss, stats, logprobs = passes[-1]
            totals.loss += loss
            totals.stats += stats
            if totals.logprobs is not None and logprobs is not None:
                totals.logprobs += logprobs
        totals.done[samples] = True
        totals.inner_steps += 1

    def _sync(self, work: Work, plan: Plan) -> Result:
        """The outer sync: all-reduce, proof and vote."""
        attempt, screen, rerun = self._attempt, self._screen, self._attempt.guards.rerun
        left_out, what = screen.doubted_norm, ""
        if not self._link.all_agree(self._write_pseudo_gradients(work)):
            left_out, what = math.inf, "parameters that are not finite or have moved too far"
            screen.discarded(left_out)
        if what or (math.isfinite(left_out) and rerun.scale.is_absurd(left_out)):
            self._window.discard()
        rerun.inner = screen.account()
        vector, norms = self._all_reduce(work, left_out)
        # The samples of an inner step that was left out are missing from the proof.
        failed, diverged, cause = np.flatnonzero(norms).tolist(), np.isinf(norms), ""
        if failed:
            cause = f"{len(failed)} group(s): inner steps gave {what or in_words(norms.max())}"
        result = attempt.check(work, vector, clip=False, non_finite=cause)
        if result.comparison.ruling.findings:
            screen.reported()
        # `numeric` implies that the sums succeeded on all ranks of this group.
        if result.numeric and failed:
            if not diverged.any():
                result = dataclasses.replace(result, kind=Refusal.FAILURE)
            if screen.is_news(names(work.quorum, failed)) or not result.numeric:
                rerun.case.suspect()
                comparison = Comparison(ruling=Ruling(dispute=cause))
                result = dataclasses.replace(result, comparison=comparison)
        result = attempt.vote(result)
        peers_finite = any(not diverged[r] for r in plan.workers() if r != work.rank)
        if result.numeric and diverged[work.rank] and peers_finite:
            # Suspect the machine before the samples: heal, and leave this window to the peers.
            logger.warning("only this group's numbers are not finite; healing it from a peer")
            self._non_finite_window, self._heal_requested = _key(work), True
            self._window.discard()
            self._group.set_step(0)
        return result

    def _write_pseudo_gradients(self, work: Work) -> bool:
        """Leave this group's contribution in the gradients. Returns whether it is plausible."""
        self._attempt.phases.enter("reduce")
        self._attempt.model.discard()
        gradients = local_gradients(self._attempt.parameters)
        # The shares of all groups sum to 1, or else the proof fails.
        share = work.batch.episodes_in(self._window.totals.done) / work.batch.episodes_in()
        self._window.write_pseudo_gradients(gradients, share)
        if self._stream is not None:
            self._stream.exclude_offsets(gradients, share)
        return within_reach(gradients, self._window.base(), self._reach(), share)

    def _reach(self) -> float:
        """How far the inner steps of this window can have moved a weight."""
        steps = max(self._config.sync_steps, self._window.totals.inner_steps)
        screens = self._attempt.guards.rerun.scale.factor
        return INNER_REACH * steps * self._step_size() if screens else math.inf

    def _all_reduce(self, work: Work, left_out: float) -> tuple[torch.Tensor, np.ndarray]:
        """Leave the mean pseudo-gradient in the gradients. Returns the summed coverage vector, and
        each group's `left_out`: the norm of a result that it did not apply, or 0."""
        attempt, totals, leader = self._attempt, self._window.totals, self._attempt.dp.is_leader
        gradients = local_gradients(attempt.parameters)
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
            nonfinite=math.isinf(left_out),
            loss=totals.loss,
            stats=totals.stats,
            logprobs=totals.logprobs,
            row=attempt.table_row(work, own, {}),
        )
        flags = torch.zeros(work.quorum.participants, dtype=torch.float64)
        flags[work.rank] = left_out if leader else 0.0
        total = attempt.sum_over_ranks(torch.cat([vector, flags]))
        return total[: len(vector)], total[len(vector) :].numpy()

    def _start_sum(self, work: Work, flat: torch.Tensor) -> PendingSum:
        bits = self._config.quantize_bits if self._config.should_quantize else None
        return start_sum(self._group, flat, work.quorum.participants, bits=bits)


def _key(work: Work) -> tuple[Version, str]:
    return work.claim.version, work.claim.digest
