"""Runs one attempt at a step, from this rank's samples to the group's vote.

`loop.py` calls `Attempt.plan` and then `Attempt.run`, which has four stages:

1. `forward_backward` computes the gradients of this group's *share*, its part of the batch.
2. `all_reduce` sums the gradients, and the vectors of the coverage proof, over all groups.
3. `check` clips the gradients, and checks the coverage proof and the numeric guards.
4. `vote` decides with all ranks of the group whether the step commits.

An attempt does not step the optimizer, so a refused attempt can simply be repeated. `updates.py`
and semi-sync training build their attempts from the same stages. In shapes, T is the number of
tokens in the batch.
"""

from __future__ import annotations

import enum
import math
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

import numpy as np
import torch

from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.models.platform.copies import Download
from torchtitan_rl_ft.trainer.errors import until_it_fits
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.engine_gaps import EngineGaps
from torchtitan_rl_ft.trainer.guards.fingerprints import (
    Fingerprint,
    fingerprint,
    norms_of,
    sum_of_squares,
)
from torchtitan_rl_ft.trainer.guards.numeric import Comparison, NumericGuards
from torchtitan_rl_ft.trainer.guards.state_check import StateCheck
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.micro_batch import (
    OLD_LOG_MASS,
    OLD_LOGPROB,
    WEIGHT,
    MicroBatch,
)
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.skipping import without_gradient
from torchtitan_rl_ft.trainer.model import Model
from torchtitan_rl_ft.trainer.process import preemption
from torchtitan_rl_ft.trainer.replica.gradients import local_gradients, sum_gradients
from torchtitan_rl_ft.trainer.replica.group import Quorum, ReplicaGroup
from torchtitan_rl_ft.trainer.replica.shards import DataParallel
from torchtitan_rl_ft.trainer.routing_replay import Routes
from torchtitan_rl_ft.trainer.step import coverage
from torchtitan_rl_ft.trainer.step.clipping import clip_with_norms
from torchtitan_rl_ft.trainer.step.coverage import CoverageError, StepClaim, StepTotals
from torchtitan_rl_ft.trainer.step.phases import PhaseClock
from torchtitan_rl_ft.trainer.step.shares import Computed, Views, even_shares, survivor_shares

NO_SAMPLES = np.empty(0, np.int64)
RECALLED = "another group is ready to take its share, so the step starts over"


@dataclass(frozen=True)
class Update:
    """Describes one optimizer update, when `updates.py` trains a batch in several of them.

    The defaults describe a batch that has only one update.

    Attributes:
        index: The update's position in the batch, from 0.
        last: Whether it is the batch's last update.
        weight: The fraction of the batch's loss weight that this update's samples have.
        old_logprobs: Each token's log-prob before the batch's first update, and the log of the
            probability of its choices, [T, 2]. It is None in the first update, where the current
            log-probs are the old ones.
        routes: The experts that gave those old log-probs, if the trainer replays its own.
    """

    index: int = 0
    last: bool = True
    weight: float = 1.0
    old_logprobs: np.ndarray | None = None
    routes: Routes | None = None
    reruns: list[int] | None = None
    """The quorum ranks of the other groups whose shares this group computes too, as a check. The
    list is fixed before the batch's first update, because old log-probs are computed only for these
    shares. If it is None, the guards choose the shares."""

    def relabel(self, micro_batch: MicroBatch) -> None:
        """Adapt a micro-batch's labels to this update, in place: rescale the loss weights so that
        the loss is a mean over this update's samples, and add their old log-probs."""
        micro_batch.labels_BAC[..., WEIGHT] /= self.weight
        if self.old_logprobs is not None:
            old_A2 = torch.from_numpy(self.old_logprobs[micro_batch.tokens_A])
            micro_batch.labels_BAC[0, :, [OLD_LOGPROB, OLD_LOG_MASS]] = old_A2


WHOLE_BATCH = Update()


@dataclass(frozen=True)
class Work:
    """The inputs of one attempt, or of one update in it.

    Attributes:
        claim: The weights and the batch that this group trains on.
        batch: The whole batch, of which this group computes a share.
        quorum: The groups that take part.
        nonce: This group's random number for the commit's history id.
        skipped: The samples whose gradient is known to be zero. They count as trained without a
            forward pass.
        update: Which of the batch's updates this is.
    """

    claim: StepClaim
    batch: SealedBatch
    quorum: Quorum
    nonce: int
    skipped: np.ndarray = field(default_factory=lambda: NO_SAMPLES)
    update: Update = WHOLE_BATCH

    @property
    def step(self) -> int:
        """The step that is being trained."""
        return self.claim.version.step + 1

    @property
    def rank(self) -> int:
        """This group's rank in the quorum."""
        assert self.quorum.rank is not None
        return self.quorum.rank

    def views(self, samples: np.ndarray, shards: int) -> list[np.ndarray]:
        """Divide `samples`, without the skipped ones, among `shards` data-parallel ranks."""
        return prefix_views(self.batch, samples[~np.isin(samples, self.skipped)], shards)


@dataclass(frozen=True)
class Local:
    """What this rank has computed in an attempt, besides the gradients in its parameters.

    Attributes:
        samples: The samples that this rank accounts for in the coverage proof.
        loss: This rank's part of the loss.
        logprobs: The policy's log-probs, [T], if the loss records them.
        reruns: A fingerprint of each share of another group that this group has computed too, by
            that group's rank in the quorum.
        shares: The shares that this group has trained.
    """

    samples: np.ndarray
    loss: float
    logprobs: np.ndarray | None
    reruns: dict[int, Fingerprint]
    shares: list[Views]


class Refusal(enum.Enum):
    """The kinds of refusal that `recovery.py` treats differently.

    Attributes:
        FAILURE: A collective or a check has failed.
        NOT_FINITE: A loss or a gradient is not finite.
        RECALL: The ledger has interrupted the attempt, so that a new group can take a share.
    """

    FAILURE = enum.auto()
    NOT_FINITE = enum.auto()
    RECALL = enum.auto()


@dataclass(frozen=True)
class Result:
    """The result of an attempt.

    `outcome` and `grad_norm` are valid only if the attempt was committed. Otherwise `cause` and
    `kind` say why it was refused. `comparison` holds what the numeric guards found.
    `collective_failed` says that this rank met an error between groups, such as a failed
    all-reduce, as opposed to a check that has failed.
    """

    committed: bool = False
    cause: str = ""
    kind: Refusal = Refusal.FAILURE
    outcome: StepTotals | None = None
    grad_norm: float = 0.0
    comparison: Comparison = field(default_factory=Comparison)
    collective_failed: bool = False

    @property
    def numeric(self) -> bool:
        return self.kind is Refusal.NOT_FINITE


@dataclass(frozen=True)
class _RefusedAttempt:
    """A refused attempt, remembered for the retry. `kept` holds this rank's gradients, if the retry
    can reuse them."""

    work: Work
    kept: Computed | None


@dataclass(kw_only=True)
class Attempt:
    """Computes, sums and checks the gradients of a step, and votes on it.

    One instance serves all attempts of a rank. All ranks of a group make the same calls.
    """

    model: Model
    parameters: list[torch.nn.Parameter]
    loss: PolicyLoss
    batcher: MicroBatcher
    group: ReplicaGroup
    dp: DataParallel
    link: GroupLink
    phases: PhaseClock
    guards: NumericGuards
    state_check: StateCheck
    engine_gaps: EngineGaps
    skip_zero_gradient: bool
    keeps_gradients: bool
    one_of_two: bool
    """If set, a group that is alone computes the shares of two groups separately and adds them, as
    their all-reduce would. Losing one of two groups then leaves the result bitwise the same, at the
    cost of a second copy of the gradients."""

    max_norm: float | None
    """The norm to which gradients are clipped, if they are not sharded across ranks. Clipping then
    reuses the norms that the guards have computed. If it is None, the model clips the gradients."""

    is_recalled: Callable[[], bool]
    """Returns whether the ledger wants this attempt abandoned, so that a new group can take a share
    (journal/late_shares.py). It is a collective over the group."""

    _recalled: bool = False
    # `all_reduce` leaves the norm of each summed gradient here, and `check` clips with them.
    _norms: torch.Tensor | None = None
    # If the all-reduce failed before it changed a gradient, this holds the rank's loss, log-probs
    # and statistics, so that the retry need not compute them again.
    _unsummed: Computed | None = None
    # This is the last refused attempt. If a group was lost in it, the surviving groups keep their
    # samples in the retry, and may reuse their gradients.
    _refused: _RefusedAttempt | None = None

    def plan(
        self, version: Version, batch: SealedBatch, digest: str, quorum: Quorum, nonce: int
    ) -> Work:
        """Prepare an attempt at `batch` in `quorum`, and return its inputs.

        This also decides whether the attempt may reuse the shares and gradients of a refused
        attempt before it.
        """
        self.guards.rerun.begin((version, batch.batch_id, digest), quorum)
        table = self.guards.table_shape(quorum)
        claim = StepClaim(version, digest, batch.n_samples, self._n_logprobs(batch), table)
        skipped = without_gradient(batch) if self._may_skip_samples() else NO_SAMPLES
        if self._refused is not None:
            previous = self._refused.work
            same_inputs = (previous.claim.version, previous.claim.digest) == (version, digest)
            # If a group has joined, reusing the refused attempt's gradients saves no time, because
            # the newcomer needs a whole pass. The survivors' all-reduce could even time out while
            # they wait for it.
            has_newcomer = not set(quorum.members) <= set(previous.quorum.members)
            if not same_inputs or quorum.must_heal or has_newcomer:
                self._refused = None
        return Work(claim, batch, quorum, nonce, skipped)

    def _may_skip_samples(self) -> bool:
        """Return whether samples whose advantage is 0 may be left out of the forward pass.

        They are needed if a term of the loss does not vanish with the advantage, if the loss is a
        user's function, or if their log-probs are recorded.
        """
        config = self.loss.config
        has_term_without_advantage = config.kl_coef or config.teacher_coef or config.entropy_coef
        if has_term_without_advantage or config.function or config.record:
            return False
        return self.skip_zero_gradient

    def run(self, work: Work) -> Result:
        """Run an attempt at a batch that has one update, up to and including the vote.

        After a commit, the parameters hold the summed and clipped gradients, and the caller steps
        the optimizer.
        """
        totals = self.all_reduce(work, self.forward_backward(work))
        result = self.vote(self.check(work, totals))
        if not result.committed and self.can_keep:
            self._keep(work)
        return result

    def forward_backward(self, work: Work) -> Local:
        """Compute the gradients of this rank's samples.

        If the guards want another group's share checked, this computes that share first, and keeps
        only a fingerprint of its gradients.
        """
        self.phases.enter("forward_backward")
        reruns = {}
        self._recalled = False
        for rank in self.reruns(work):
            shares = self._shares(work, rank)
            _, loss, _ = self._compute(work, shares)
            reruns[rank] = self._fingerprint(loss, shares)
            self.loss.take_stats()
            self.model.discard()
            self.model.seed_step(work.update.index)
        shares = self._shares(work, work.rank)
        samples, loss, logprobs = self._compute(work, shares, self._check_recall)
        # Before another update follows, check whether the ledger wants the attempt abandoned, so
        # that a new group can take a share.
        if not work.update.last:
            self._check_recall()
        # The coverage proof must count the skipped samples once too, so each rank reports a
        # disjoint part of them as trained.
        shard = work.rank * self.dp.degree + self.dp.rank
        skipped = work.skipped[shard :: work.quorum.participants * self.dp.degree]
        return Local(np.concatenate([samples, skipped]), loss, logprobs, reruns, shares)

    def reruns(self, work: Work) -> list[int]:
        """Return the quorum ranks of the other groups whose shares this group computes too, in
        order to check their results."""
        if work.update.reruns is not None:
            return work.update.reruns
        return self.guards.shares_to_rerun(work.step, work.quorum, work.update.index)

    def micro_batches(self, work: Work) -> Iterator[MicroBatch]:
        """Yield all micro-batches that `forward_backward` runs on this rank for `work`."""
        for rank in (*self.reruns(work), work.rank):
            for views in self._shares(work, rank):
                yield from self.batcher.split(work.batch, views, self.dp.rank)

    def all_reduce(self, work: Work, local: Local) -> torch.Tensor:
        """Sum the gradients over all groups in place, and return the sum of all ranks' coverage
        vectors.

        A failed collective does not raise here; `check` then refuses the attempt. Raises
        StateCorrupt before anything is sent, if this group's weights have changed in memory.
        """
        self.state_check.verify()
        gradients = local_gradients(self.parameters)
        self._norms = norms_of(gradients)
        own = self._fingerprint(local.loss, local.shares, self._norms)
        self.phases.enter("reduce")
        overwritten = True
        stats = self.loss.take_stats()
        if work.quorum.participants > 1:
            with self.group.around_sum(work.quorum, work.update.last):
                overwritten = sum_gradients(gradients, self.group.all_reduce, self.group.errored)
            self._norms = norms_of(gradients)
        self._unsummed = None
        # If the all-reduce failed before it changed a gradient, the retry can reuse this share.
        has_one_whole_share = len(local.shares) == 1 and not self._recalled
        if not overwritten and own.finite and has_one_whole_share:
            self._unsummed = Computed(local.shares[0], local.loss, local.logprobs, stats, [])
        vector = coverage.fill(
            work.claim,
            local.samples,
            rank=work.rank,
            nonce=work.nonce,
            leader=self.dp.is_leader,
            nonfinite=self.guards.check_finite and not own.finite,
            loss=local.loss,
            stats=stats,
            logprobs=local.logprobs,
            row=self.table_row(work, own, local.reruns),
        )
        if self._recalled:
            vector = coverage.abstain(len(vector), leader=self.dp.is_leader)
        return self.sum_over_ranks(vector)

    def table_row(
        self, work: Work, own: Fingerprint, reruns: dict[int, Fingerprint]
    ) -> tuple[int, np.ndarray]:
        """Return the index and the values of this rank's row in the numeric guards' table.

        Call this after the all-reduce, because the row includes the norm of the summed gradients.
        """
        square = own.square
        if self._norms is not None:
            square = sum_of_squares(self._norms)
        elif work.quorum.participants > 1:
            square = sum_of_squares(norms_of(local_gradients(self.parameters)))
        return self.guards.table_row(work.quorum, own, reruns, square)

    def check(
        self, work: Work, totals: torch.Tensor, *, clip: bool = True, non_finite: str = ""
    ) -> Result:
        """Clip the gradients, and check the coverage proof and the numeric guards.

        Args:
            work: The attempt's inputs.
            totals: The sum of the coverage vectors, from `all_reduce`.
            clip: If False, the gradients' norm is computed, but they are not clipped.
            non_finite: Describes non-finite values that the caller has already found, if any.

        Returns:
            The result to pass to `vote`. Its `cause` is set if a check has failed.
        """
        self.phases.enter("commit")
        # Clipping is a collective inside the group, so a rank whose all-reduce has failed must take
        # part too. That rank passes an infinite limit, and so clips nothing.
        failed = self.group.errored() is not None
        max_norm = None if clip and not failed else math.inf
        norm = self._clip(max_norm)
        if self._recalled:
            return Result(cause=RECALLED, kind=Refusal.RECALL)
        # The checks below contain collectives, so either all ranks of the group run them, or none.
        if not self.link.all_agree(not failed):
            return Result()
        if non_finite:
            return Result(cause=non_finite, kind=Refusal.NOT_FINITE)
        try:
            outcome = coverage.check(totals, work.claim, work.quorum.participants)
        except CoverageError as e:
            return Result(cause=str(e))
        comparison = self.guards.compare(work.quorum, outcome.table, work.update.index)
        result = Result(outcome=outcome, grad_norm=norm, comparison=comparison)
        if comparison.arbitrating:
            return replace(result, cause=comparison.ruling.dispute)
        if self.guards.check_finite and (outcome.nonfinite or not math.isfinite(norm)):
            cause = f"loss or gradients of {outcome.nonfinite} rank(s) are not finite"
            return replace(result, cause=f"{cause} (gradient norm {norm})", kind=Refusal.NOT_FINITE)
        if work.update.last:
            return replace(result, cause=self.engine_gaps.objection(comparison.columns))
        return result

    def vote(self, result: Result) -> Result:
        """Decide with all ranks of the group whether the step commits, and return `result` with
        that decision.

        The step commits if no rank of the group objects, and enough groups took part.
        """
        # Look before the report below, after which the group has an error in any case.
        collective_failed = self.group.errored() is not None
        if result.cause:
            self.group.report_error(RuntimeError(result.cause))
        if self.group.should_commit(not result.cause):
            return replace(result, committed=True)
        cause = result.cause or self.failure() or "another rank or the quorum refused the step"
        return replace(result, cause=cause, collective_failed=collective_failed)

    @property
    def can_keep(self) -> bool:
        """Whether the gradients of a refused attempt may be kept for its retry.

        `recovery.rerun_mode` rules that out, because it compares shares between groups, and needs
        the batch to be divided evenly.
        """
        return self.keeps_gradients and self.guards.rerun.mode == "disabled"

    def _keep(self, work: Work) -> None:
        """Remember a refused attempt for the retry, before the loop drops its gradients.

        The gradients are kept too, if they are still unsummed on every rank. This is a collective
        over the group.
        """
        kept = None
        if self.link.all_agree(self._unsummed is not None):
            assert self._unsummed is not None
            kept = replace(self._unsummed, gradients=[p.grad for p in self.parameters])
        self._refused = _RefusedAttempt(work, kept)

    def abstain(self, batch: SealedBatch, quorum: Quorum) -> None:
        """Join an attempt's collectives with zeros, without training.

        The other groups then refuse the step at once, instead of waiting for this group until their
        timeout.
        """
        self._refused = None
        self.model.discard()
        sum_gradients(local_gradients(self.parameters), self.group.all_reduce, self.group.errored)
        size = (
            batch.n_samples + self._n_logprobs(batch) + math.prod(self.guards.table_shape(quorum))
        )
        self.sum_over_ranks(coverage.abstain(coverage.HEAD + size, leader=self.dp.is_leader))
        self.group.should_commit(False)

    def accumulate(
        self,
        batch: SealedBatch,
        views: list[np.ndarray],
        update: Update = WHOLE_BATCH,
        stop: Callable[[], bool] = lambda: False,
    ) -> tuple[float, np.ndarray | None]:
        """Run the forward and backward passes of this rank's samples, and accumulate their
        gradients.

        Args:
            batch: The sealed batch.
            views: The sample indices of each data-parallel rank of this group.
            update: The optimizer update that these samples belong to.
            stop: Is called between micro-batches, and ends the work early if it returns True.

        Returns:
            This rank's part of the loss, and the policy's log-probs, [T], if the loss records them.

        Raises:
            Preempted: If the job is told to exit meanwhile.
        """
        total = 0.0
        logprobs = np.zeros(batch.n_tokens) if self.loss.config.record else None

        def train(micro_batch: MicroBatch) -> list[torch.Tensor]:
            update.relabel(micro_batch)
            if update.routes is not None:
                micro_batch = update.routes.added_to(micro_batch)
            with self.loss.watching() as chunks:
                loss = self.model.forward_backward(micro_batch)
            if logprobs is None:
                return [loss, torch.cat(chunks)]
            return [loss, self.loss.take_logprobs()]

        micro_batches = self.batcher.split(batch, views, self.dp.rank)
        for micro_batch, (loss, own_logprobs) in self.run_micro_batches(micro_batches, train, stop):
            total += float(loss)
            self.engine_gaps.record(micro_batch, own_logprobs)
            if logprobs is not None:
                micro_batch.scatter(batch, own_logprobs, logprobs)
        return total, logprobs

    def run_micro_batches(
        self,
        micro_batches: Iterator[MicroBatch],
        compute: Callable[[MicroBatch], list[torch.Tensor]],
        stop: Callable[[], bool] = lambda: False,
    ) -> Iterator[tuple[MicroBatch, list[torch.Tensor]]]:
        """Call `compute` on each micro-batch, and yield the micro-batch with the results, copied to
        the host.

        The next micro-batch is queued on the GPU before the host waits for the previous results, so
        that the GPU stays busy. The host gets no further ahead than that, so that reports of
        progress, `stop` and preemption keep pace with the GPU.

        Raises Preempted if the job is told to exit meanwhile.
        """
        queued: deque[tuple[MicroBatch, Download]] = deque()

        def finish(leave: int) -> Iterator[tuple[MicroBatch, list[torch.Tensor]]]:
            """Yield the results that have reached the host, and wait for more until at most `leave`
            micro-batches are queued."""
            while queued:
                micro_batch, download = queued[0]
                if len(queued) <= leave and not download.ready():
                    break
                queued.popleft()
                yield micro_batch, download.result()
            # Entering the same phase again tells the hang detector of the progress.
            self.phases.enter("forward_backward")

        for index, micro_batch in enumerate(micro_batches):
            if index > 0 and stop():
                break
            preemption.check(self.link)
            queued.append((micro_batch, Download(*compute(micro_batch))))
            yield from finish(leave=1)
        if queued:
            yield from finish(leave=0)

    def sum_over_ranks(self, vector: torch.Tensor) -> torch.Tensor:
        """Sum a host vector over the data-parallel ranks of all groups, and return the sum on the
        host.

        The vector travels on the device of the gradients, because NCCL accepts no host tensors.
        """
        total = vector.to(self.parameters[0].device)
        self.dp.sum(total)
        self.group.all_reduce(total)()
        return total.cpu()

    def failure(self) -> str:
        """Describe the first error of this attempt on this rank. Return an empty string if there
        was none."""
        error = self.group.errored()
        return "" if error is None else f"{type(error).__name__}: {error}"

    def _check_recall(self) -> bool:
        """Return whether the ledger wants this attempt abandoned, so that a new group can take a
        share. Remember such a recall, so that `all_reduce` and `check` refuse the attempt."""
        self._recalled = self._recalled or self.is_recalled()
        return self._recalled

    def _compute(
        self, work: Work, shares: list[Views], stop: Callable[[], bool] = lambda: False
    ) -> tuple[np.ndarray, float, np.ndarray | None]:
        """Compute the gradients of `shares`, and start over if a pass runs out of memory but can be
        repeated.

        Returns this rank's samples, its part of the loss, and the log-probs if they are recorded.
        """
        return until_it_fits(
            lambda: self._compute_once(work, shares, stop),
            lambda: self.model.seed_step(work.update.index),
        )

    def _compute_once(
        self, work: Work, shares: list[Views], stop: Callable[[], bool]
    ) -> tuple[np.ndarray, float, np.ndarray | None]:
        """Accumulate the gradients of all `shares`. The first share may reuse the gradients of a
        refused attempt."""
        first, *others = shares
        computed = self._reuse(first)
        if computed is None:
            computed = self.accumulate(work.batch, first, work.update, stop)
        loss, logprobs = computed
        for share in others:
            if stop():
                break
            set_aside = []
            # Compute this share from zero gradients and add the earlier ones afterwards, so that
            # the sum is rounded as in an all-reduce of two groups.
            if self.one_of_two:
                set_aside = local_gradients(self.parameters)
                self.model.discard()
            self.model.seed_step(work.update.index)
            more_loss, more_logprobs = self.accumulate(work.batch, share, work.update, stop)
            for gradient, earlier in zip(local_gradients(self.parameters), set_aside, strict=False):
                gradient.add_(earlier)
            loss += more_loss
            if logprobs is not None:
                logprobs += more_logprobs
        return np.concatenate([share[self.dp.rank] for share in shares]), loss, logprobs

    def _clip(self, max_norm: float | None) -> float:
        """Clip the gradients to `max_norm`, or to the configured limit if that is None. Return
        their norm before clipping."""
        norms, self._norms = self._norms, None
        if norms is None or self.max_norm is None:
            return float(self.model.clip_grad_norm(max_norm))
        return clip_with_norms(local_gradients(self.parameters), norms, max_norm or self.max_norm)

    def _fingerprint(
        self, loss: float, shares: list[Views], norms: torch.Tensor | None = None
    ) -> Fingerprint:
        """Summarize the current loss and gradients, for the guards to check and to compare between
        groups."""
        return fingerprint(
            loss,
            local_gradients(self.parameters),
            with_total=self.guards.rerun.validates,
            norms=norms,
            samples=np.concatenate([share[self.dp.rank] for share in shares]),
        )

    def _reuse(self, share: Views) -> tuple[float, np.ndarray | None] | None:
        """Put back the gradients that the refused attempt has computed for `share`, and return what
        `accumulate` would.

        Returns None if no such gradients were kept. Either way, the refused attempt is forgotten.
        """
        kept = None if self._refused is None else self._refused.kept
        self._refused = None
        if kept is None or not kept.covers(share):
            return None
        for parameter, gradient in zip(self.parameters, kept.gradients, strict=True):
            parameter.grad = gradient
        if kept.stats is not None:
            self.loss.add_stats(kept.stats)
        return kept.loss, kept.logprobs

    def _shares(self, work: Work, rank: int) -> list[Views]:
        """Return the shares that the group with this rank in the quorum computes.

        That is normally one of the even shares of the batch. If a group was lost in the refused
        attempt, and gradients may be kept (`can_keep`), each survivor keeps its earlier share, and
        gets a part of the lost share as a second one.
        """

        def even(groups: int) -> list[Views]:
            return even_shares(work.claim.samples, groups, self.dp.degree, work.views)

        members = work.quorum.members
        groups = work.quorum.participants
        previous_members = [] if self._refused is None else self._refused.work.quorum.members
        if set(members) < set(previous_members):
            shares = dict(zip(previous_members, even(len(previous_members)), strict=True))
            return survivor_shares(shares, members, rank, work.views)
        if groups == 1 and self.one_of_two:
            return even(2)
        return [even(groups)[rank]]

    def _n_logprobs(self, batch: SealedBatch) -> int:
        return batch.n_tokens if self.loss.config.record else 0
