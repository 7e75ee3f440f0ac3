"""Smaller micro-batches, and what a run remembers of them."""

from types import SimpleNamespace

import numpy as np
import pytest
from sealed_batches import sealed

from torchtitan_rl_ft.config.planning.memory_changes import must_offload
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.trainer.errors import PassTooLarge
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.memory import advice, alarm, savings

BATCH = sealed([([n % 3, 1], [2] * n, 1.0, [-1.0] * n) for n in (1, 2, 3, 5, 8, 13, 21, 21)])


@pytest.mark.parametrize("fixed", [False, True])
@pytest.mark.parametrize("ranks", [1, 2])
def test_halving_comes_to_an_end_and_keeps_every_sample(fixed, ranks):
    batcher = MicroBatcher(full_samples=7, seq_len=24, fixed=fixed)
    views = np.array_split(np.arange(8), ranks)
    for _ in range(8):
        rows = [row for rank in range(ranks) for row in batcher.split(BATCH, views, rank)]
        assert sorted(sample for row in rows for sample in row.samples) == list(range(8))
        if not (half := max(map(batcher.half_of, rows))):
            break
        batcher.limit = half
    assert all(row.input_BS.shape[1] == 24 if fixed else len(row.samples) <= 1 for row in rows)


@pytest.fixture
def saver(tmp_path, monkeypatch):
    monkeypatch.setattr(advice, "warn", lambda *_, **__: None)
    folder = f"--job.dump_folder={tmp_path}"
    return lambda *keys: savings.MemorySaver(resolve([folder, *keys]), lambda: None)


def fail(saver, message):
    def compute():
        raise RuntimeError(message)

    row = SimpleNamespace(n_tokens=100, samples=[0, 1])
    saver.run(row, MicroBatcher(full_samples=8, seq_len=64), compute)


def limit_of(saver):
    saver.catch_up(batcher := MicroBatcher(full_samples=8, seq_len=64), GroupLink())
    return batcher.limit


def test_other_devices_and_changed_values_start_afresh(saver, monkeypatch):
    with pytest.raises(PassTooLarge):
        fail(saver(), "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`")
    assert limit_of(saver("--training.steps=7")) == 50
    assert limit_of(saver("--training.local_batch_size=6")) == 0
    assert limit_of(saver("--activation_checkpoint.mode=selective")) == 0
    monkeypatch.setattr(savings, "_device", lambda: "a larger GPU")
    assert limit_of(saver()) == 0


@pytest.mark.parametrize("planned", [True, False])
def test_a_resident_trainer_that_never_fits_tells_the_planner(tmp_path, monkeypatch, planned):
    keys = ["--rl.mode=sync", "--rollout.placement=colocated", "--recovery.role_max_restarts=0"]
    job = resolve([f"--job.dump_folder={tmp_path}", *keys, "--rollout.offload=false"])
    memory = savings.MemorySaver(
        job.with_layout({"rollout.offload": False} if planned else {}), int
    )
    memory._checkpoints = True
    row = SimpleNamespace(samples=[0], images=())
    monkeypatch.setattr(alarm, "is_alone", lambda: False)  # so that it does not wait
    monkeypatch.setattr(advice, "remedy", lambda *_, **__: "")
    error = memory._adapt("out", row, 64, SimpleNamespace(half_of=lambda row: 0))
    assert ("run the job again" in str(error)) == planned
    assert must_offload(job.run_folder).read() == [True] * planned


def test_a_reproducible_job_waits_for_memory_and_changes_no_pass(saver, monkeypatch):
    monkeypatch.setattr(savings, "_wait", lambda seconds: None)
    memory, errors = saver("--debug.deterministic=true"), []
    for _ in range(3):
        with pytest.raises(PassTooLarge) as raised:
            fail(memory, "CUDA error: CUBLAS_STATUS_ALLOC_FAILED")
        errors.append(raised.value)
    assert [error.can_repeat for error in errors] == [True, True, False]
    assert "debug.deterministic" in str(errors[-1])
    assert memory.history.savings == savings.Savings()


def test_another_error_changes_nothing(saver):
    with pytest.raises(RuntimeError, match="illegal"):
        fail(saver(), "CUDA error: an illegal memory access was encountered")
    assert limit_of(saver()) == 0


def test_a_damaged_record_is_left_out(saver, tmp_path):
    with pytest.raises(PassTooLarge, match="host memory"):
        fail(saver(), "DefaultCPUAllocator: can't allocate memory: you tried to allocate 9 bytes")
    next(tmp_path.glob("memory/trainers/*.json")).write_text("{")
    assert limit_of(saver()) == 0
