"""Replica groups as threads that train real tensors."""

import contextlib
import copy
import threading
from types import SimpleNamespace

import torch
from run_host import made_up_batch
from torchtitan.components.optimizer import (
    LRSchedulersContainer,
    OptimizersContainer,
    default_adamw,
)

from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.events.log import EventList
from torchtitan_rl_ft.journal.records import digest
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.numeric import NumericGuards
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.replica.group import Heal, Quorum, ReplicaGroup
from torchtitan_rl_ft.trainer.replica.live_state import LiveState
from torchtitan_rl_ft.trainer.replica.peers import Peers
from torchtitan_rl_ft.trainer.replica.shards import DataParallel
from torchtitan_rl_ft.trainer.semi_sync.outer_optimizer import outer_optimizer
from torchtitan_rl_ft.trainer.semi_sync.windows import WindowAttempt
from torchtitan_rl_ft.trainer.step.attempt import Attempt
from torchtitan_rl_ft.version import Version

VOCAB = 16
SYNC_STEPS = 4
BATCH = made_up_batch(1, 0, list(range(8)))
WAIT_S = 20


class Killed(Exception):
    """The process of a group ends here."""


class Meeting:
    """The process group over replica groups of one quorum. Who is killed breaks it for all."""

    def __init__(self, size):
        self.parts = [None] * size
        self.barrier = threading.Barrier(size)

    def gather(self, rank, tensor):
        self.parts[rank] = tensor.clone()
        self.barrier.wait(WAIT_S)
        parts = torch.stack(self.parts)
        # A peer can leave and be killed before this thread wakes. The sum is complete by then.
        with contextlib.suppress(threading.BrokenBarrierError):
            self.barrier.wait(WAIT_S)
        return parts


class FakeGroup:
    """torchft's manager as `ReplicaGroup` shows it: a failed sum refuses the commit."""

    def __init__(self, config):
        self.config = config
        self.meeting = self.rank = self.error = None
        self.steps_set = []
        self.peers = Peers()

    def find_slow(self, quorum, since_s):
        pass

    def around_sum(self, quorum, last):
        return contextlib.nullcontext()

    def join(self, meeting, rank):
        self.meeting, self.rank, self.error = meeting, rank, None

    def all_reduce(self, tensor):
        return self.collective(tensor, lambda parts: tensor.copy_(parts.sum(0)))

    def all_to_all(self, received, sent):
        return self.collective(sent, lambda parts: received.copy_(parts[:, self.rank]))

    def collective(self, sent, deliver):
        """The result arrives only in the wait."""
        if self.error is None:
            try:
                parts = self.meeting.gather(self.rank, sent)
                return lambda: deliver(parts)
            except threading.BrokenBarrierError as e:
                self.error = e
        return lambda: None

    def errored(self):
        return self.error

    def report_error(self, error):
        self.error = error

    def should_commit(self, local):
        return local and self.error is None

    def set_step(self, step):
        self.steps_set.append(step)


class Progress:
    def progress(self):
        return {}

    def load_progress(self, progress):
        pass


class Trainer:
    """A group of one rank with a model of bigrams."""

    def __init__(self, method="local_sgd", **outer):
        torch.manual_seed(5)
        self.model = torch.nn.Sequential(
            torch.nn.Embedding(VOCAB, 8), torch.nn.Linear(8, VOCAB)
        ).float()
        self.optimizers = OptimizersContainer.Config(
            param_groups=default_adamw(lr=0.02).param_groups, implementation="for-loop"
        ).build(model_parts=[self.model])
        schedulers = LRSchedulersContainer.Config(warmup_steps=1).build(
            optimizers=self.optimizers, training_steps=20
        )
        config = ReplicaGroup.Config(sync_steps=SYNC_STEPS, **outer)
        self.loss, self.group = PolicyLoss(PolicyLoss.Config()), FakeGroup(config)
        self.events = EventList()
        self.outer = outer_optimizer([self.model], method, config)
        self.state = LiveState(
            [self.model], self.optimizers, schedulers, Progress(), outer=self.outer.tensors
        )
        self.poisoned, self.kill_at, self.steps_done = set(), None, []
        recovery, dp = RecoverySection(), DataParallel()
        self.attempt = Attempt(
            model=self,
            parameters=list(self.model.parameters()),
            loss=self.loss,
            batcher=MicroBatcher(rows=4, seq_len=32),
            group=self.group,
            dp=dp,
            guards=NumericGuards(recovery, dp, [self.model], self.events),
            phases=SimpleNamespace(enter=lambda phase: None),
        )
        self.window = WindowAttempt(
            self.attempt,
            link=GroupLink(),
            outer=self.outer,
            inner_update=self.update,
            step_size=lambda: 0.02,
            optimizer_tensors=self.state.optimizer_tensors,
        )

    def seed_step(self, inner_step=0):
        pass

    def discard(self):
        self.optimizers.zero_grad()

    def clip_grad_norm(self, max_norm=None):
        return torch.nn.utils.clip_grad_norm_(self.model.parameters(), max_norm or 1.0)

    def forward_backward(self, rows):
        logits = self.model(rows.input_BS)[:, rows.predictors_A]
        loss, _ = self.loss(logits, rows.labels_BAC)
        if self.poisoned & set(rows.samples.tolist()):
            loss = loss * float("nan")
        loss.backward()
        return loss

    def update(self):
        if self.kill_at is not None and len(self.steps_done) + 1 == self.kill_at:
            self.group.meeting.barrier.abort()
            raise Killed
        self.steps_done.append(self.model[0].weight.detach().clone())
        self.optimizers.step()

    def parameters(self):
        return {n: p.detach().clone() for n, p in self.model.named_parameters()}


def work(trainer, quorum, step=0, batch=BATCH):
    version = Version(step, "ab" * 16)
    return trainer.attempt.plan(version, batch, digest(batch.to_bytes()), quorum, nonce=3)


def together(*trainers, step=0, healed=()):
    """One attempt of a quorum of `trainers`; committed ones apply it. Results, in their order."""
    meeting, results = Meeting(len(trainers)), [None] * len(trainers)

    def one(rank, trainer):
        trainer.group.join(meeting, rank)
        trainer.steps_done.clear()
        quorum = Quorum(
            len(trainers), rank, 1, heal=Heal("peer", 0, 0, 0, 0) if trainer in healed else None
        )
        try:
            results[rank] = trainer.window.run(work(trainer, quorum, step))
        except Killed:
            return
        if results[rank].committed:
            trainer.window.outer_step()

    threads = [threading.Thread(target=one, args=pair) for pair in enumerate(trainers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_S)
    return results


def assert_equal(a, b):
    for name, p in a.items():
        torch.testing.assert_close(p, b[name], rtol=0, atol=0)


def heal(joiner, donor):
    joiner.state.load_state_dict(copy.deepcopy(donor.state.state_dict()))
    joiner.window.reset()
