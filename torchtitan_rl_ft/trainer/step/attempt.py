"""One attempt at a step, from this rank's samples to the group's vote."""

from __future__ import annotations

import enum
import math
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

import numpy as np
import torch

from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.platform.copies import Download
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
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.rows import OLD_LOGPROB, WEIGHT, MicroBatch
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
from torchtitan_rl_ft.version import Version

NO_SAMPLES = np.empty(0, np.int64)
RECALLED = "another group is ready to take its share, so the step starts over"


@dataclass(frozen=True)
class Update:
    """One of the optimizer updates of a batch (updates.py)."""

    index: int = 0
    last: bool = True
    weight: float = 1.0  # `SealedBatch.share_of` its samples
    old_logprobs: np.ndarray | None = None  # [T]; the first update needs none
    routes: Routes | None = None  # the experts behind those log-probs, with routing replay
    reruns: list[int] | None = None
    """The other groups' shares that have old log-probs here. What the guards learn in an earlier
    update must not change them."""

    def relabel(self, rows: MicroBatch) -> None:
        """Make the loss a mean over this update's samples, and add their old log-probs."""
        rows.labels_BAC[..., WEIGHT] /= self.weight
        if self.old_logprobs is not None:
            rows.labels_BAC[0, :, OLD_LOGPROB] = torch.from_numpy(self.old_logprobs[rows.tokens_A])


WHOLE_BATCH = Update()


@dataclass(frozen=True)
class Work:
    """The inputs of one attempt, or of one update in it."""

    claim: StepClaim
    batch: SealedBatch
    quorum: Quorum
    nonce: int
    skipped: np.ndarray = field(default_factory=lambda: NO_SAMPLES)  # trained without a pass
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
        """Split those of `samples` that are not skipped."""
        return prefix_views(self.batch, samples[~np.isin(samples, self.skipped)], shards)


@dataclass(frozen=True)
class Local:
    """What this rank computed, besides the gradients in its parameters."""

    samples: np.ndarray
    loss: float
    logprobs: np.ndarray | None  # [T], if the loss records them
    reruns: dict[int, Fingerprint]  # of other groups' shares, by their rank in the quorum
    shares: list[Views]


class Refusal(enum.Enum):
    """The kinds of cause that recovery.py treats differently."""

    FAILURE = enum.auto()
    NOT_FINITE = enum.auto()  # a loss or gradient
    RECALL = enum.auto()


@dataclass(frozen=True)
class Result:
    """The result of an attempt. `outcome` and `grad_norm` are valid only if it was committed."""

    committed: bool = False
    cause: str = ""  # why it is refused
    kind: Refusal = Refusal.FAILURE
    outcome: StepTotals | None = None
    grad_norm: float = 0.0
    comparison: Comparison = field(default_factory=Comparison)

    @property
    def numeric(self) -> bool:
        return self.kind is Refusal.NOT_FINITE


@dataclass(frozen=True)
class _RefusedAttempt:
    work: Work
    kept: Computed | None


@dataclass(kw_only=True)
class Attempt:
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
    """When alone, compute the shares of two groups and add them, as their all-reduce would. The
    loss of the other group then changes no bit, at the cost of a second copy of the gradients."""

    max_norm: float | None
    """Set it if this rank has the whole gradients. The guards' norms then serve clipping too."""

    is_recalled: Callable[[], bool]
    """Whether to give up the pass (journal/late_shares.py). Collective over the group."""

    _recalled: bool = False
    _norms: torch.Tensor | None = None  # of the summed gradients, from `all_reduce` until `check`
    _unsummed: Computed | None = None  # of this attempt, if its sum failed before any result
    _refused: _RefusedAttempt | None = None  # the previous attempt (shares.py)

    def plan(
        self, version: Version, batch: SealedBatch, digest: str, quorum: Quorum, nonce: int
    ) -> Work:
        self.guards.rerun.begin((version, batch.batch_id, digest), quorum)
        table = self.guards.table_shape(quorum)
        claim = StepClaim(version, digest, batch.n_samples, self._n_logprobs(batch), table)
        skipped = without_gradient(batch) if self._may_skip_samples() else NO_SAMPLES
        if self._refused is not None:
            previous = self._refused.work
            same_inputs = (previous.claim.version, previous.claim.digest) == (version, digest)
            # Beside a newcomer, kept gradients save no time, and the sum could time out on it.
            has_newcomer = not set(quorum.members) <= set(previous.quorum.members)
            if not same_inputs or quorum.must_heal or has_newcomer:
                self._refused = None
        return Work(claim, batch, quorum, nonce, skipped)

    def _may_skip_samples(self) -> bool:
        config = self.loss.config
        has_term_without_advantage = config.kl_coef or config.teacher_coef or config.entropy_coef
        if has_term_without_advantage or config.function or config.record:
            return False
        return self.skip_zero_gradient

    def run(self, work: Work) -> Result:
        """Train a batch of one update. After a commit, the parameters hold its gradients."""
        totals = self.all_reduce(work, self.forward_backward(work))
        result = self.vote(self.check(work, totals))
        if not result.committed and self.can_keep:
            self._keep(work)
        return result

    def forward_backward(self, work: Work) -> Local:
        """Compute the gradients of this rank's samples."""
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
        if not work.update.last:
            self._check_recall()
        # The coverage proof needs an owner for the skipped samples too.
        shard = work.rank * self.dp.degree + self.dp.rank
        skipped = work.skipped[shard :: work.quorum.participants * self.dp.degree]
        return Local(np.concatenate([samples, skipped]), loss, logprobs, reruns, shares)

    def reruns(self, work: Work) -> list[int]:
        """The shares that this group computes besides its own, by their rank in the quorum."""
        if work.update.reruns is not None:
            return work.update.reruns
        return self.guards.shares_to_rerun(work.step, work.quorum, work.update.index)

    def micro_batches(self, work: Work) -> Iterator[MicroBatch]:
        """All rows that `forward_backward` runs on this rank."""
        for rank in (*self.reruns(work), work.rank):
            for views in self._shares(work, rank):
                yield from self.batcher.split(work.batch, views, self.dp.rank)

    def all_reduce(self, work: Work, local: Local) -> torch.Tensor:
        """Sum the gradients over all groups, in place. Returns the sum of the coverage vectors."""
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
        """This rank's row of the guards' table, once the gradients hold the sum over groups."""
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

        `non_finite` describes non-finite values that the caller has already found.
        """
        self.phases.enter("commit")
        # A collective inside the group: a rank whose all-reduce has failed must join it too.
        failed = self.group.errored() is not None
        max_norm = None if clip and not failed else math.inf
        norm = self._clip(max_norm)
        if self._recalled:
            return Result(cause=RECALLED, kind=Refusal.RECALL)
        if not self.link.all_agree(not failed):  # all ranks judge, or none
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
        """The step commits if no rank of the group objects and enough groups took part."""
        if result.cause:
            self.group.report_error(RuntimeError(result.cause))
        if self.group.should_commit(not result.cause):
            return replace(result, committed=True)
        cause = result.cause or self.failure() or "another rank or the quorum refused the step"
        return replace(result, cause=cause)

    @property
    def can_keep(self) -> bool:
        """Nothing is kept with `recovery.rerun_mode`, which compares the groups' even shares."""
        return self.keeps_gradients and self.guards.rerun.mode == "disabled"

    def _keep(self, work: Work) -> None:
        """Remember a refused attempt before its gradients are dropped. Collective in the group."""
        kept = None
        if self.link.all_agree(self._unsummed is not None):
            assert self._unsummed is not None
            kept = replace(self._unsummed, gradients=[p.grad for p in self.parameters])
        self._refused = _RefusedAttempt(work, kept)

    def abstain(self, batch: SealedBatch, quorum: Quorum) -> None:
        """Join the collectives with zeros, so that the other groups refuse the step at once
        instead of waiting for this one until their timeout."""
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
        """Accumulate gradients over this rank's view; `views` has one for each data-parallel rank
        of the group. Returns the loss and, if they are recorded, the policy's log-probs [T].
        `stop` is asked between micro-batches. Raises Preempted."""
        total = 0.0
        logprobs = np.zeros(batch.n_tokens) if self.loss.config.record else None

        def train(row: MicroBatch) -> list[torch.Tensor]:
            update.relabel(row)
            if update.routes is not None:
                row = update.routes.added_to(row)
            with self.loss.watching() as chunks:
                loss = self.model.forward_backward(row)
            if logprobs is None:
                return [loss, torch.cat(chunks)]
            return [loss, self.loss.take_logprobs()]

        rows = self.batcher.split(batch, views, self.dp.rank)
        for row, (loss, row_logprobs) in self.run_rows(rows, train, stop):
            total += float(loss)
            self.engine_gaps.record(row, row_logprobs)
            if logprobs is not None:
                row.scatter(batch, row_logprobs, logprobs)
        return total, logprobs

    def run_rows(
        self,
        rows: Iterator[MicroBatch],
        compute: Callable[[MicroBatch], list[torch.Tensor]],
        stop: Callable[[], bool] = lambda: False,
    ) -> Iterator[tuple[MicroBatch, list[torch.Tensor]]]:
        """Yield each row with the results of `compute`, on the host. Raises Preempted.

        A GPU gets the next row before the host waits for a result, so that it stays busy. It gets
        no further row, so that reports of progress, `stop` and preemption keep pace with it.
        """
        queued: deque[tuple[MicroBatch, Download]] = deque()

        def finish(leave: int) -> Iterator[tuple[MicroBatch, list[torch.Tensor]]]:
            while queued:
                row, download = queued[0]
                if len(queued) <= leave and not download.ready():
                    break
                queued.popleft()
                yield row, download.result()
            self.phases.enter("forward_backward")  # reports progress

        for index, row in enumerate(rows):
            if index > 0 and stop():
                break
            preemption.check(self.link)
            queued.append((row, Download(*compute(row))))
            yield from finish(leave=1)
        if queued:
            yield from finish(leave=0)

    def sum_over_ranks(self, vector: torch.Tensor) -> torch.Tensor:
        """The sum of a host vector over the data-parallel ranks of all groups, on the host.

        It travels on the device of the gradients, because NCCL accepts no host tensors.
        """
        total = vector.to(self.parameters[0].device)
        self.dp.sum(total)
        self.group.all_reduce(total)()
        return total.cpu()

    def failure(self) -> str:
        """The first error of this attempt on this rank, or an empty string."""
        error = self.group.errored()
        return "" if error is None else f"{type(error).__name__}: {error}"

    def _check_recall(self) -> bool:
        self._recalled = self._recalled or self.is_recalled()
        return self._recalled

    def _compute(
        self, work: Work, shares: list[Views], stop: Callable[[], bool] = lambda: False
    ) -> tuple[np.ndarray, float, np.ndarray | None]:
        """Compute the gradients of `shares`. Returns this data-parallel rank's samples, and the
        result of `accumulate` for them."""
        return until_it_fits(
            lambda: self._compute_once(work, shares, stop),
            lambda: self.model.seed_step(work.update.index),
        )

    def _compute_once(
        self, work: Work, shares: list[Views], stop: Callable[[], bool]
    ) -> tuple[np.ndarray, float, np.ndarray | None]:
        first, *others = shares
        computed = self._reuse(first)
        if computed is None:
            computed = self.accumulate(work.batch, first, work.update, stop)
        loss, logprobs = computed
        for share in others:
            if stop():
                break
            set_aside = []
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
        norms, self._norms = self._norms, None
        if norms is None or self.max_norm is None:
            return float(self.model.clip_grad_norm(max_norm))
        return clip_with_norms(local_gradients(self.parameters), norms, max_norm or self.max_norm)

    def _fingerprint(
        self, loss: float, shares: list[Views], norms: torch.Tensor | None = None
    ) -> Fingerprint:
        return fingerprint(
            loss,
            local_gradients(self.parameters),
            with_total=self.guards.rerun.validates,
            norms=norms,
            samples=np.concatenate([share[self.dp.rank] for share in shares]),
        )

    def _reuse(self, share: Views) -> tuple[float, np.ndarray | None] | None:
        """Stands in for `accumulate` if the refused attempt has computed this share."""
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
        """What the group with this rank in the quorum computes."""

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
