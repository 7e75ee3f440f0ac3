"""The waits and tries of a group whose memory comes and goes, on a fake clock."""

import json
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.run_folder import REPLICA_ENV, RunFolder
from torchtitan_rl_ft.job.upgrade.folder import trainer_memory
from torchtitan_rl_ft.trainer.errors import PassTooLarge, until_it_fits
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.memory import advice, alarm, savings
from torchtitan_rl_ft.trainer.process import preemption
from torchtitan_rl_ft.trainer.rl_trainer import Config

SAMPLE, FULL, STEP_S, RESTART_S = 100, 800, 60.0, 90.0
RANKS = pytest.mark.parametrize("ranks", [1, 2])


class Group:
    """Its passes fail unless `fits(tokens)`, and only at the end of their step."""

    def __init__(self, path):
        self.keys = {"recovery.role_max_restarts": 3, "recovery.below_minimum_timeout_s": 300}
        self.keys |= savings.LEAST
        self.job = SimpleNamespace(
            run_folder=RunFolder(path),
            values={"parallelism": {}},
            get=self.keys.get,
            sections=SimpleNamespace(rollout=SimpleNamespace(is_resident=False)),
        )
        self.now, self.step, self.ranks, self.told = 0.0, 0, 1, []
        self.fits, self.step_s, self.restart_s = lambda tokens: True, STEP_S, RESTART_S

    def sleep(self, seconds):
        self.now += seconds

    def start(self):
        self.batcher = MicroBatcher(full_samples=FULL // SAMPLE, seq_len=SAMPLE)
        self.saver = savings.MemorySaver(self.job, lambda: None)
        config = Config(activation_checkpoint=None)
        self.checkpoints = self.saver.applied_to(config).activation_checkpoint is not None
        self.saver.catch_up(self.batcher, GroupLink())

    def train(self, steps):
        goal = self.step + steps
        while self.step < goal:
            try:
                until_it_fits(self._passes)
            except PassTooLarge as error:
                if not error.adapted:
                    raise
                self.sleep(self.restart_s)
                self.start()
            else:
                self.step += 1
                self.saver.committed(self.step, self.batcher, GroupLink())

    def _passes(self):
        samples = range(max(1, self.batcher.limited(FULL) // SAMPLE))
        row = SimpleNamespace(n_tokens=len(samples) * SAMPLE, samples=samples, images=[])

        def compute():
            self.sleep(self.step_s)
            if not self.fits(row.n_tokens):
                raise torch.OutOfMemoryError("CUDA out of memory")

        self.saver.run(row, self.batcher, compute)

    def said(self, text):
        return sum(text in cause for cause in self.told)


@pytest.fixture
def group(tmp_path, monkeypatch):
    group = Group(tmp_path)
    fake = SimpleNamespace(time=lambda: 1e9 + group.now, sleep=group.sleep)
    monkeypatch.setattr(savings, "time", fake)
    for name in ("now", "real"):
        monkeypatch.setattr(clock, name, lambda: group.now)
    monkeypatch.setattr(savings, "is_supervised", lambda: True)
    monkeypatch.setattr(savings, "gc", SimpleNamespace(collect=lambda: 0))  # for speed
    monkeypatch.setattr("os.fsync", lambda fd: None)
    monkeypatch.setattr(alarm, "is_alone", lambda: group.ranks == 1)
    monkeypatch.setattr(alarm, "sound", lambda: True)
    monkeypatch.setattr(advice, "warn", lambda job, cause, shared=False: group.told.append(cause))
    monkeypatch.setattr(advice, "remedy", lambda job, adapted: "more GPUs")
    group.start()
    group.train(2)
    return group


@RANKS
@pytest.mark.parametrize("resumes", [False, True], ids=["one job", "resumed"])
@pytest.mark.parametrize("kind", ["always", "now and then", "needs checkpointing"])
def test_a_lasting_shortage_costs_under_two_percent(group, ranks, resumes, kind):
    group.ranks = ranks
    group.fits = {
        "always": lambda tokens: tokens <= FULL / 2,
        "now and then": lambda tokens: tokens <= FULL / 2 or group.step % 9,
        "needs checkpointing": lambda tokens: group.checkpoints,
    }[kind]
    group.train(10)  # it finds a size
    began_s, steps = group.now, 1200
    for _ in range(steps // 30):
        group.train(30)
        if resumes or kind == "needs checkpointing":
            group.start()
    assert group.said("going back") >= 2
    assert group.now - began_s < 1.02 * steps * STEP_S


@RANKS
@pytest.mark.parametrize("seconds", [3, 100])
def test_a_shortage_that_passes_leaves_nothing(group, ranks, seconds):
    group.ranks, group.step_s, group.restart_s = ranks, 0.1, 1.0
    over_s = group.now + seconds
    group.fits = lambda tokens: group.now > over_s
    group.train(10)
    assert bool(group.said("halving")) == bool(group.said("size again")) == (seconds > 4)
    group.start()
    assert not group.batcher.limit and not group.checkpoints


@RANKS
@pytest.mark.parametrize(("limit_s", "patience_s"), [(300, 120), (30, 30)])
def test_the_wait_has_a_bound(group, ranks, limit_s, patience_s):
    group.keys["recovery.below_minimum_timeout_s"] = limit_s
    group.start()
    group.ranks, group.step_s, group.restart_s, began_s = ranks, 0.1, 1.0, group.now
    group.fits = lambda tokens: False
    with pytest.raises(PassTooLarge, match="more GPUs"):
        group.train(1)
    assert patience_s <= group.now - began_s < patience_s + 5


def test_a_long_sample_waits_again_unless_the_shortage_keeps_returning(group):
    group.ranks, group.step_s, group.restart_s = 2, 0.1, 1.0
    turned_on = []
    for _ in range(4):
        group.batcher = MicroBatcher(full_samples=1, seq_len=SAMPLE)
        row = SimpleNamespace(n_tokens=SAMPLE, samples=[0], images=[])
        with pytest.raises(PassTooLarge):
            group.saver.run(row, group.batcher, Mock(side_effect=torch.OutOfMemoryError()))
        group.start()
        turned_on.append(group.checkpoints)
        group.train(1)
    assert turned_on == [False, False, False, True]


def test_a_failed_try_is_no_return_of_the_shortage(group):
    group.fits = lambda tokens: tokens <= FULL / 2
    while group.said("going back") < 3:
        group.train(10)
    assert group.saver.history.returns == 0


def test_a_later_job_waits_afresh(group, monkeypatch):
    group.step_s, group.restart_s, group.fits = 0.1, 1.0, lambda tokens: False
    with pytest.raises(PassTooLarge, match="more GPUs"):
        group.train(1)
    monkeypatch.setattr(savings, "_job_id", lambda: "the next")
    group.sleep(3600)
    group.start()
    over_s = group.now + 60
    group.fits = lambda tokens: group.now > over_s
    group.train(1)


def test_checkpointing_ends_at_the_next_start_after_clean_steps(group):
    group.fits = lambda tokens: group.checkpoints
    group.train(1)
    group.start()
    group.train(12)
    assert group.checkpoints and group.said("stays until this group's next start")
    group.start()
    assert not group.checkpoints and group.said("turned off again")


def test_a_group_that_cannot_restart_neither_waits_nor_tries(group):
    group.ranks, group.keys["recovery.role_max_restarts"] = 2, 0
    group.start()
    group.fits = lambda tokens: tokens < FULL
    group.train(20)
    assert group.said("ran out of GPU memory") == group.said("halving") == 1


def test_a_preemption_ends_the_wait(group, monkeypatch):
    monkeypatch.setattr(preemption, "_reason", "SIGTERM")
    group.fits = lambda tokens: False
    with pytest.raises(preemption.Preempted):
        group.train(1)


def test_records_without_a_history_hold_until_their_size_has_grown(group, tmp_path, monkeypatch):
    (own,) = tmp_path.glob("memory/trainers/*.json")
    own.unlink()
    for name, tokens in (("trainer-0.0", 400), ("trainer-0.1", 200)):
        record = {"micro_batch_tokens": tokens, "full_checkpointing": False}
        (tmp_path / "memory" / own.name.replace("trainer-0.0", name)).write_text(json.dumps(record))
    trainer_memory(SimpleNamespace(run_folder=SimpleNamespace(path=tmp_path)))
    group.start()
    assert group.batcher.limit == 200 and group.said("earlier in this run")
    group.train(6)
    monkeypatch.setenv(REPLICA_ENV, "1")
    group.start()
    assert not group.batcher.limit


def test_nccl_lacks_memory_too():
    error = "ncclUnhandledCudaError: Call to CUDA function failed.\nLast error:\nFailed to CUDA "
    assert advice.lacks_memory(RuntimeError(error + "calloc 10485760 bytes"))
    assert not advice.lacks_memory(RuntimeError(error + "launch"))
