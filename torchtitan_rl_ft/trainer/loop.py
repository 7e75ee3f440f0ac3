"""The training loop of one replica group. All ranks of the group run it in lockstep.

    wait for a sealed batch <-------------------------------+
      (a new group heals from a peer meanwhile)             |
      (one group writes an export if rollout orders it)     |
    quorum; heal from a peer if still behind                |
    begin: the ledger names the batch --- may not train ----+
    forward, backward on this rank's samples                |
      (cut short if a new group should take its share)      |
    all-reduce gradients and coverage                       |
    coverage proof: every sample exactly once?              |
    vote --------------------------------- refused ---------+
    optimizer step                                          |
    compare the groups' checksums -------- corrupt: reload -+
    report to the ledger
    publish the weights      (one group, chosen by the ledger)
    take a memory snapshot   (a lone group)
    save a checkpoint        (one group, chosen by the ledger)

A refused attempt changes neither the parameters, the optimizer, the scheduler, the random numbers
nor the data position. If it lost a group, the next one reuses its gradients. A colocated group
gives its devices to the engines while it waits for a batch or a quorum. A preempted job gives up
its quorum, pass, sum or publish, and saves the last commit (process/preemption.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

from torchtitan_rl_ft.journal.client import Ready
from torchtitan_rl_ft.journal.messages import Donor, ExportOrder
from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.specimens import Question
from torchtitan_rl_ft.trainer.checkpoint.saver import Saver
from torchtitan_rl_ft.trainer.colocation.device_turns import Turns
from torchtitan_rl_ft.trainer.errors import RunStopped, WrongResult
from torchtitan_rl_ft.trainer.guards.engine_witness import EngineWitness
from torchtitan_rl_ft.trainer.guards.logprob_watch import LogprobWatch
from torchtitan_rl_ft.trainer.guards.numeric import NumericGuards
from torchtitan_rl_ft.trainer.guards.state_check import StateCheck, StateCorrupt
from torchtitan_rl_ft.trainer.learner import Learner
from torchtitan_rl_ft.trainer.model import Model
from torchtitan_rl_ft.trainer.process import preemption
from torchtitan_rl_ft.trainer.replica.group import Quorum
from torchtitan_rl_ft.trainer.semi_sync.windows import WindowAttempt
from torchtitan_rl_ft.trainer.step.attempt import Attempt, Result, Work
from torchtitan_rl_ft.trainer.step.commit import commit_record, step_metrics
from torchtitan_rl_ft.trainer.step.export import Exporter
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger
from torchtitan_rl_ft.trainer.step.phases import PhaseClock
from torchtitan_rl_ft.trainer.step.publish import WeightPublisher
from torchtitan_rl_ft.trainer.step.recovery import Recovery
from torchtitan_rl_ft.trainer.step.updates import Updates
from torchtitan_rl_ft.trainer.train_dumps import TrainDumps
from torchtitan_rl_ft.trainer.train_state import TrainState


@dataclass(frozen=True, kw_only=True)
class Loop:
    """builder.py makes it."""

    model: Model
    learner: Learner
    ledger: GroupLedger
    recovery: Recovery
    attempt: Attempt
    method: Attempt | Updates | WindowAttempt  # one update per batch, several, or semi-sync
    publisher: WeightPublisher
    exporter: Exporter
    saver: Saver
    turns: Turns
    dumps: TrainDumps | None
    guards: NumericGuards
    state_check: StateCheck
    witness: EngineWitness
    watch: LogprobWatch | None
    check_model: Callable[[SealedBatch], None]  # before the first step

    @property
    def state(self) -> TrainState:
        return self.ledger.state

    @property
    def phases(self) -> PhaseClock:
        return self.ledger.phases

    def run(self, data_iterator: Iterator[Any]) -> RunStopped:
        """Train until the ledger ends the run, leave the quorum, and return the reason. After an
        exception, call `saver.after_error`."""
        if self.learner.snapshots.unsaved:  # the predecessor may have died before its save
            self.saver.save_if_due()
        stopped = self._steps(data_iterator)
        self.saver.after_stop(stopped.outcome)
        return stopped

    def _steps(self, data_iterator: Iterator[Any]) -> RunStopped:
        try:
            while self.model.should_continue_training():
                with self.model.around_step():
                    self.model.train_step(data_iterator)  # TorchTitan's hook; it calls step()
                    self.saver.save_if_due()
        except preemption.Preempted as preempted:
            self.model.discard()
            self.state_check.refused()
            self.ledger.give_up(str(preempted))
            return preempted
        except RunStopped as stopped:
            return stopped
        return RunStopped("done", "should_continue_training() returned False")

    def step(self) -> None:
        """Commit one step, however many attempts it takes.

        Raises RunStopped, NumericStop, TooManyRefusals, HealFailed, WrongResult, BatchWaitTimeout.
        """
        while True:
            try:
                self.state_check.raise_if_found()  # by the last save
                return self._attempt_until_committed()
            except StateCorrupt as corrupt:
                self.learner.snapshots.erase("the state was found corrupt")
                if corrupt.persistent:
                    raise WrongResult(str(corrupt)) from None
            self._start_over()

    def _start_over(self) -> None:
        """Replace a corrupt state as a new process would: by a peer's, or else a checkpoint."""
        self.turns.take()
        self.phases.enter("attach")
        self.learner.drop_state()
        self.witness.gaps.forget()
        self.recovery.attach()
        self.recovery.group.set_step(self.state.step, self.state.batches_committed)

    def _attempt_until_committed(self) -> None:
        download = lru_cache(maxsize=1)(self.ledger.batch)  # once for all attempts
        while True:
            ready = self._wait_for_batch()
            self.state_check.compare()  # if the ledger was down after the last update
            quorum = self.recovery.form_quorum(force_heal=ready.heal)
            self.turns.take()  # in a real quorum this has happened already, before healing
            answer, nonce = self.ledger.begin(quorum, self.attempt.can_keep)
            if answer.batch is None:  # this group is behind, or on another history
                self._abstain(download(ready.batch), quorum)
                self.recovery.catch_up(answer)
                continue

            self.recovery.load_if_skipped()
            batch = download(answer.batch)
            if batch is None:  # the others have committed it meanwhile
                continue
            work = self.attempt.plan(self.state.version, batch, answer.batch.digest, quorum, nonce)
            try:
                result = self._train(work)
            except StateCorrupt:  # found before the sum, so the peers are unharmed
                self._abstain(batch, quorum)
                raise
            if result.committed:
                self._commit(work, result)
                return
            preemption.check(self.ledger.link)  # it may be why the sum has failed
            self.model.discard()
            self.state_check.refused()
            if self.witness.report_suspects(batch):
                self.guards.on_refusal(work.step, work.quorum, result.comparison)
            else:  # a suspected engine is no fault of the trainers
                self.recovery.handle_refusal(work, result)

    def _wait_for_batch(self) -> Ready:
        while True:
            preemption.check(self.ledger.link)  # while the state is still on its device
            self.model.forget_images()
            self.phases.enter("waiting_for_batch")
            self.turns.release()
            with self.recovery.group.offering_state():
                answer = self.ledger.wait_for_batch(
                    self._publish_while_waiting, self._save_while_waiting
                )
            if isinstance(answer, Donor):
                self.recovery.heal_while_idle(answer)
            elif isinstance(answer, Question):
                self._take_state()
                self.state_check.verify()
                self.witness.answer(answer)
            elif isinstance(answer, ExportOrder):
                self._take_state()
                self.exporter.export(answer)
            else:
                return answer

    def _abstain(self, batch: SealedBatch | None, quorum: Quorum) -> None:
        """Keep the peers from waiting for this group. Nobody trains a batch that is freed."""
        if batch is not None and quorum.participants > 1:
            self.method.abstain(batch, quorum)
            self.model.discard()

    def _take_state(self) -> None:
        """Prepare for work between two steps."""
        self.turns.take()
        self.recovery.load_if_skipped()

    def _publish_while_waiting(self) -> None:
        self._take_state()
        self.state_check.verify()
        self.publisher.publish()
        self.turns.release()

    def _save_while_waiting(self) -> None:
        self._take_state()
        self.saver.save_now()
        self.state_check.raise_if_found()
        self.turns.release()

    def _train(self, work: Work) -> Result:
        if self.state.step == 0:
            self.state_check.verify()
            self.check_model(work.batch)
        self.witness.begin(work)
        self.model.seed_step()
        return self.method.run(work)

    def _commit(self, work: Work, result: Result) -> None:
        # torchft's step has advanced with the vote, and the parameters have not. A peer must never
        # heal from that state, so an exception from here on is not retried.
        outcome = result.outcome
        assert outcome is not None
        self.phases.enter("optimizer")
        guard_metrics = self.guards.on_commit(
            work.step, work.quorum, outcome.loss, result.grad_norm, result.comparison
        )
        learning_rates = self.learner.update()
        record = commit_record(work, outcome)
        self.state.advance(record, work.batch.n_tokens)

        metrics = step_metrics(work, outcome, result.grad_norm, learning_rates, self.phases.lap())
        metrics |= guard_metrics | self.witness.gaps.metrics()
        self.model.committed(metrics)
        if self.watch is not None and work.quorum.rank == 0:
            self.watch.observe(work.step, work.batch.meta, metrics["logprob_diff/mean"])
        if self.dumps is not None:
            self.phases.enter("dump")
            write = partial(self.dumps.write, work.batch, record, outcome.logprobs, metrics)
            self.ledger.link.ask(write)

        self.phases.enter("report")
        reply = None
        if self.state_check.compare():
            self.state_check.verify_if_cheap()
            reply = self.ledger.report(record, metrics)
        if reply is None:  # the ledger is down; the next `begin` carries the record to it
            return
        if reply.status == "refused":  # the run has continued on another history
            self.recovery.request_heal()
        else:
            if reply.save_due:
                self.saver.make_due()
            self.publisher.after_commit(reply)
            self.learner.snapshots.after_commit()
