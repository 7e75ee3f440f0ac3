"""Single attempts of replica groups, which are threads. tests/simulation runs whole jobs."""

import contextlib
import copy
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import torch
from run_host import made_up_batch
from simulation.bigram import Bigram

from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.planning.host_copies import CopyUses
from torchtitan_rl_ft.journal.records import digest
from torchtitan_rl_ft.trainer.builder import build_loop
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.losses.micro_batch import ADVANTAGE
from torchtitan_rl_ft.trainer.replica.group import Heal, Quorum, ReplicaGroup
from torchtitan_rl_ft.trainer.replica.peers import Peers
from torchtitan_rl_ft.trainer.rl_trainer import Config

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


class Trainer(Bigram):
    """A group of one rank, with the builder's parts and no ledger."""

    def __init__(self, method="local_sgd", sections=(), **outer):
        group = ReplicaGroup.Config(semi_sync_method=method, sync_steps=SYNC_STEPS, **outer)
        config = Config(fault_tolerance=group, **dict(sections))
        config.recovery.check_replica_state = False
        super().__init__(config, lr=0.02)
        self.load_initial()
        self.poisoned, self.kill_at, self.steps_done = set(), None, []
        self.group, self.events = FakeGroup(group), EventList()
        self._step, self.optimizers.step = self.optimizers.step, self.update
        rank = Mock(link=GroupLink(), events=self.events, copy_uses=CopyUses())
        self.loop = build_loop(config, self, self.state, self.outer, self.group, Mock(), rank)
        self.attempt, self.window = self.loop.attempt, self.loop.method

    def forward_backward(self, rows):
        if self.poisoned & set(rows.samples.tolist()):
            rows.labels_BAC[..., ADVANTAGE] = float("nan")
        return super().forward_backward(rows)

    def update(self):
        if self.kill_at is not None and len(self.steps_done) + 1 == self.kill_at:
            self.group.meeting.barrier.abort()
            raise Killed
        self.steps_done.append(self.model[0].weight.detach().clone())
        self._step()


def work(trainer, quorum, step=0, batch=BATCH):
    version = Version(step, "ab" * 16)
    return trainer.attempt.plan(version, batch, digest(batch.to_bytes()), quorum, nonce=3)


def together(*trainers, step=0, healed=(), batch=BATCH, abstains=None):
    """One attempt of a quorum of `trainers`; committed ones apply it. Results, in their order."""
    meeting, members = Meeting(len(trainers)), [f"{i}:x" for i in range(len(trainers))]

    def one(rank, trainer):
        trainer.group.join(meeting, rank)
        trainer.steps_done.clear()
        trainer.discard()
        heal = Heal("peer", 0, 0, 0, 0) if trainer in healed else None
        quorum = Quorum(len(trainers), rank, 1, members, heal=heal)
        if trainer is abstains:
            return trainer.loop.method.abstain(batch, quorum)
        with contextlib.suppress(Killed):
            result = trainer.loop.method.run(work(trainer, quorum, step, batch))
            if result.committed:
                trainer.loop.learner.step_optimizer(last=True)
            return result

    with ThreadPoolExecutor(len(trainers)) as pool:
        return list(pool.map(one, range(len(trainers)), trainers))


def assert_equal(a, b):
    for name, p in a.items():
        torch.testing.assert_close(p, b[name], rtol=0, atol=0)


def heal(joiner, donor):
    joiner.loop.learner.load_state_dict(copy.deepcopy(donor.loop.learner.state_dict()))
