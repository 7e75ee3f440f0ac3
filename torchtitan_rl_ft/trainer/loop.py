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
nor the data position. If an attempt fails because a group was lost, the survivors reuse their
gradients in the next attempt. A group that takes turns frees its devices while it waits for a batch
or a quorum. When the job is preempted, a group abandons the quorum, pass, all-reduce or
publish that it is in, and saves the last commit (process/preemption.py).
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
    """Trains one step after another, and coordinates the parts that a step needs. `builder.py`
    builds it.

    Attributes:
        model: Runs the forward and backward passes.
        learner: Changes the training state: it steps the optimizer, restores and heals.
        ledger: Sends this group's requests to the ledger.
        recovery: Forms quorums, and handles restores, heals and refused attempts.
        attempt: Plans each attempt, and computes and sums its gradients.
        method: Runs an attempt with one update per batch, with several, or as a semi-sync window.
        publisher: Sends the weights to serving.
        exporter: Writes an export when rollout orders one.
        saver: Saves checkpoints.
        turns: Hands the devices to the engines and takes them back, if the two take turns.
        dumps: Writes each step's training data for debugging, if the job asks for that.
        guards: Checks losses and gradients for wrong values.
        state_check: Checks the weights and the optimizer's state against their checksums.
        witness: Helps rollout to find an engine whose log-probs are wrong.
        watch: Warns if the samples stay far from the trainer's policy.
        check_model: Compares the trainer's model with the engines', before the first step.
    """

    model: Model
    learner: Learner
    ledger: GroupLedger
    recovery: Recovery
    attempt: Attempt
    method: Attempt | Updates | WindowAttempt
    publisher: WeightPublisher
    exporter: Exporter
    saver: Saver
    turns: Turns
    dumps: TrainDumps | None
    guards: NumericGuards
    state_check: StateCheck
    witness: EngineWitness
    watch: LogprobWatch | None
    check_model: Callable[[SealedBatch], None]

    @property
    def state(self) -> TrainState:
        return self.ledger.state

    @property
    def phases(self) -> PhaseClock:
        return self.ledger.phases

    def run(self, data_iterator: Iterator[Any]) -> RunStopped:
        """Train until the ledger ends the run, then leave the quorum and return the reason.

        If this raises, the caller should call `saver.after_error`, which saves the last commit if
        it is intact.
        """
        # If the state came from a memory snapshot that is newer than the last checkpoint, the
        # previous process may have died just before a save that was due.
        if self.learner.snapshots.unsaved:
            self.saver.save_if_due()
        stopped = self._steps(data_iterator)
        self.saver.after_stop(stopped.outcome)
        return stopped

    def _steps(self, data_iterator: Iterator[Any]) -> RunStopped:
        """Train step after step, and return why that has ended. A preemption discards the
        unfinished attempt."""
        try:
            while self.model.should_continue_training():
                with self.model.around_step():
                    # `train_step` is TorchTitan's hook for one step. Ours calls `Loop.step`.
                    self.model.train_step(data_iterator)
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
        """Commit one step, however many attempts that takes.

        If this group's state turns out to be corrupt, the group reloads it and tries again.

        Raises:
            RunStopped: If the ledger has ended the run, or this group's part in it.
            NumericStop: If the batch's loss or gradients stay non-finite.
            TooManyRefusals: If the same groups have refused the step too often.
            HealFailed: If this group could not fetch a peer's state.
            WrongResult: If this group keeps computing wrong results.
            BatchWaitTimeout: If rollout makes no progress towards a batch.
        """
        while True:
            try:
                # The last checkpoint save verified the state, and may have found it corrupt.
                self.state_check.raise_if_found()
                return self._attempt_until_committed()
            except StateCorrupt as corrupt:
                self.learner.snapshots.erase("the state was found corrupt")
                if corrupt.persistent:
                    raise WrongResult(str(corrupt)) from None
            self._start_over()

    def _start_over(self) -> None:
        """Replace a corrupt state: load the checkpoint or the initial weights that the ledger
        names. If a peer is further ahead, this group then heals from it."""
        self.turns.take()
        self.phases.enter("attach")
        self.learner.drop_state()
        self.witness.gaps.forget()
        self.recovery.attach()
        self.recovery.group.set_step(self.state.step, self.state.batches_committed)

    def _attempt_until_committed(self) -> None:
        """Repeat the stages in the module's drawing until an attempt commits."""
        # The cache lets all attempts at one batch share one download.
        download = lru_cache(maxsize=1)(self.ledger.batch)
        while True:
            ready = self._wait_for_batch()
            # If the ledger was unreachable after the last update, compare its checksums now.
            self.state_check.compare()
            quorum = self.recovery.form_quorum(force_heal=ready.heal)
            # With torchft, a colocated group has already taken its devices back from the engines
            # when the quorum formed. This call does so when fault tolerance is off.
            self.turns.take()
            answer, nonce = self.ledger.begin(quorum, self.attempt.can_keep)
            if answer.batch is None:
                # This group may not train, usually because it is behind or on another history.
                self._abstain(download(ready.batch), quorum)
                self.recovery.catch_up(answer)
                continue

            self.recovery.load_if_skipped()
            batch = download(answer.batch)
            if batch is None:
                # Other groups have committed this batch meanwhile, and the journal has freed it.
                continue
            work = self.attempt.plan(self.state.version, batch, answer.batch.digest, quorum, nonce)
            try:
                result = self._train(work)
            except StateCorrupt:
                # The corruption was found before the all-reduce, so the other groups are unharmed.
                # They still expect this group in that collective, so it joins with zeros.
                self._abstain(batch, quorum)
                raise
            if result.committed:
                self._commit(work, result)
                return
            # A preemption interrupts the all-reduce, so it may be the cause of this refusal.
            preemption.check(self.ledger.link)
            self.model.discard()
            self.state_check.refused()
            if self.witness.report_suspects(batch):
                # Rollout decides what follows a log-prob gap, so this refusal does not count
                # against the trainers' limit on retries.
                self.guards.on_refusal(work.step, work.quorum, result.comparison)
            else:
                self.recovery.handle_refusal(work, result)

    def _wait_for_batch(self) -> Ready:
        """Wait until the next batch is sealed, and meanwhile do the work that the ledger assigns.

        That work can be to heal from an idle group, score tokens, export, publish or save.
        """
        while True:
            # Check for a preemption before a colocated group gives up its devices, because the last
            # save needs the state there.
            preemption.check(self.ledger.link)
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
        """Join this attempt's collectives with zeros, so that the other groups refuse it at once
        instead of waiting for this group.

        `batch` is None if the journal has freed it. No group trains such a batch, so none waits.
        """
        if batch is not None and quorum.participants > 1:
            self.method.abstain(batch, quorum)
            self.model.discard()

    def _take_state(self) -> None:
        """Make the training state usable between two steps.

        A colocated group moves its state back to its devices. A group that skipped loading its
        weights because it expected a heal, which never came, loads them now.
        """
        self.turns.take()
        self.recovery.load_if_skipped()

    def _publish_while_waiting(self) -> None:
        """Verify and publish the current weights, when the ledger assigns that duty to this waiting
        group."""
        self._take_state()
        self.state_check.verify()
        self.publisher.publish()
        self.turns.release()

    def _save_while_waiting(self) -> None:
        """Save a checkpoint now, when the ledger says that the last save's writer has died."""
        self._take_state()
        self.saver.save_now()
        self.state_check.raise_if_found()
        self.turns.release()

    def _train(self, work: Work) -> Result:
        """Run one attempt up to the vote. Before the run's first step, also compare the trainer's
        model with the engines'."""
        if self.state.step == 0:
            self.state_check.verify()
            self.check_model(work.batch)
        self.witness.begin(work)
        self.model.seed_step()
        return self.method.run(work)

    def _commit(self, work: Work, result: Result) -> None:
        """Finish a step that the vote has accepted: update the weights, report the commit to the
        ledger, and publish it if the ledger chooses this group."""
        # The vote has advanced torchft's step, but the parameters are not updated yet. A peer must
        # never heal from that state, so an exception from here on is not retried.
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
        metrics |= guard_metrics | self.witness.gaps.metrics() | self.phases.part_metrics()
        self.model.committed(metrics)
        if self.watch is not None and work.quorum.rank == 0:
            self.watch.observe(work.step, metrics["logprob_diff/mean"])
        if self.dumps is not None:
            self.phases.enter("dump")
            write = partial(self.dumps.write, work.batch, record, outcome.logprobs, metrics)
            self.ledger.link.ask(write)

        self.phases.enter("report")
        reply = None
        if self.state_check.compare():
            self.state_check.verify_if_cheap()
            reply = self.ledger.report(record, metrics)
        if reply is None:
            # The ledger is unreachable. The next `begin` sends it this commit's record.
            return
        if reply.status == "refused":
            # The run has continued on another history, so this group must replace its weights.
            self.recovery.request_heal()
        else:
            if reply.save_due:
                self.saver.make_due()
            self.publisher.after_commit(reply)
            self.learner.snapshots.after_commit()
