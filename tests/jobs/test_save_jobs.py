"""Real jobs lose their trainers around memory snapshots and saves."""

import contextlib
import os
import signal
import sqlite3
from contextlib import closing
from pathlib import Path

import family_job
import pytest
from colocated_turns import assert_turns
from gated_job import STEPS, GatedJob
from job_run import FAKES, SUPERVISOR, Job
from phase_strike import EventTail
from sample_digests import sample_digests
from waiting import wait_for
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.job.chaos import faults
from torchtitan_rl_ft.job.chaos.faults import stopped
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]

# The only replica group is lost repeatedly, and ends with the fault-free weights ----------

LONE = """
    --fault_tolerance.replica_groups 1 --rollout.engines 1 --rl.samples_per_prompt 4
    --rl.eval_prompts 0 --checkpoint.interval 6 --rollout.max_response_tokens 16
"""


def wait_for_snapshot_of(job, step):
    def taken():
        last = [e for e in job.events(Kind.PHASE) if e.role == "trainer"][-1:]
        return [(e.phase, e.step) for e in last] == [("waiting_for_batch", step + 1)]

    job.run_to_half_of(step + 1)
    job.wait_for(taken, f"the snapshot of step {step}")


def kill_near(job, step, phase):
    """In `step` or just after it, however fast the trainer moves on."""
    trainer = job.process_of("trainer-0")
    with EventTail(job.folder.events) as tail:
        job.allow_half_of(step + 1)
        wait_for(
            lambda: any(e.get("phase") == phase for e in tail.read()), phase, 200, interval_s=0.001
        )
    faults.kill(trainer)


def snapshot_bytes(pid):
    held = 0
    for fd in Path(f"/proc/{pid}/fd").glob("*"):
        with contextlib.suppress(OSError):
            if "torchtitan_rl_ft-snapshot" in os.readlink(fd):
                held += fd.stat().st_blocks * 512
    return held


def test_kills_repeat_at_most_one_step_and_the_snapshot_ends_with_its_job(tmp_path):
    with GatedJob(tmp_path / "killed", f"{LONE} --checkpoint.async_mode async") as job:
        job.allow_half_of(2)
        job.start(*job.keys)
        wait_for_snapshot_of(job, 2)
        job.strike("trainer-0")
        job.wait_event(Kind.MEMORY_SNAPSHOT)
        for step, phase in (3, "forward_backward"), (4, "publish"), (5, "memory_snapshot"):
            kill_near(job, step, phase)
            job.wait_event(Kind.MEMORY_SNAPSHOT, step - 1)
            assert job.events(Kind.MEMORY_SNAPSHOT)[-1].step >= step - 1
            wait_for_snapshot_of(job, step)
        wait_for_snapshot_of(job, 8)
        job.wait_event(Kind.CHECKPOINT)
        assert [e.phase for e in job.events(Kind.MEMORY_SNAPSHOT)] == ["restored"] * 4
        assert not job.events(Kind.RESTORE) and job.audit().superseded <= 3
        assert "trainer-0 continues from the memory snapshot of step 2" in job.out() + job.err()
        assert (
            "from the memory snapshot of step" in job.command("status", str(job.folder.path)).stdout
        )

        assert snapshot_bytes(job.processes[SUPERVISOR].pid)
        processes = {*job.alive(), *job.session_processes()}
        job.kill()
        job.wait_for_session_alone(60)
        wait_for(lambda: not any(snapshot_bytes(p.pid) for p in processes), "free memory", 60)
        job.start(*job.keys).finish()
        last = job.events(Kind.MEMORY_SNAPSHOT)[-1]
        assert (last.phase, last.step, last.cause) == ("unusable", 6, "this node has none")

    with GatedJob(tmp_path / "calm", f"{LONE} --recovery.memory_snapshot false") as calm:
        calm.allow_half_of(STEPS)
        calm.start(*calm.keys).finish()
    assert "memory_snapshot" not in {e.phase for e in calm.events(Kind.PHASE)}
    runs = calm.folder.path, job.folder.path
    for step in range(1, STEPS + 1):
        assert sample_digests(runs[0], step) == sample_digests(runs[1], step), f"step {step}"
    weights = map(load_weights, (runs[0] / "model", runs[0] / "export", runs[1] / "export"))
    assert share_of_update(*weights) == 0


# A colocated LoRA job trains on while it saves --------------------------------------------

COLOCATED = """
    --rollout.placement colocated --fault_tolerance.replica_groups 1 --rollout.engines 1
    --lora.rank 4 --rl.samples_per_prompt 4 --rl.eval_prompts 0 --rollout.max_response_tokens 16
    --rl.loss_function held_saves:loss
"""
BLOCKING = "--checkpoint.async_mode=disabled"


def saved(job):
    return [event.step for event in job.events(Kind.CHECKPOINT)]


def test_a_kill_and_a_preemption_during_writes_leave_no_trace(tmp_path):
    with GatedJob(tmp_path / "struck", f"{COLOCATED} --checkpoint.mirror {tmp_path}/mirror") as job:
        slow_disk = job.folder.path / "slow-disk"
        job.allow_half_of(2)
        job.start(*job.keys).run_to_half_of(2)
        slow_disk.touch()
        job.run_to_half_of(6)
        assert any(job.folder.path.glob("checkpoint/step-3-*")) and saved(job) == []
        job.strike("trainer-0")
        job.wait_event(Kind.MEMORY_SNAPSHOT)
        slow_disk.unlink()
        job.wait_event(Kind.CHECKPOINT)
        assert saved(job) == [5]

        slow_disk.touch()
        job.run_to_half_of(8)
        phases = len(job.events(Kind.PHASE))
        job.processes[SUPERVISOR].send_signal(signal.SIGTERM)
        job.wait_for(
            lambda: "checkpoint" in [e.phase for e in job.events(Kind.PHASE)[phases:]], "the exit"
        )
        slow_disk.unlink()
        assert job.end() == ExitCode.REQUEUE, job.story()
        assert saved(job) == [5, 6, 7]
        assert any("step-7-" in each.read_text() for each in tmp_path.glob("mirror/manifest-*"))
        assert assert_turns(job) > 7

        job.start(*job.keys, BLOCKING).finish()
        assert [e.step for e in job.events(Kind.RESTORE)] == [7] and job.audit().superseded == 0

    with GatedJob(tmp_path / "calm", f"{COLOCATED} {BLOCKING}") as calm:
        calm.allow_half_of(STEPS)
        calm.start(*calm.keys).finish()
    folders = calm.folder.path / "model", calm.folder.path / "export", job.folder.path / "export"
    assert share_of_update(*map(load_weights, folders)) == 0


def test_kills_leave_no_trace_if_both_sides_stay_on_the_device(tmp_path):
    with GatedJob(tmp_path / "struck", f"{COLOCATED} --rollout.offload false") as job:
        job.allow_half_of(2)
        job.start(*job.keys)
        wait_for_snapshot_of(job, 2)
        job.strike("trainer-0")
        job.wait_event(Kind.MEMORY_SNAPSHOT)
        job.run_into_answers_of(5)
        job.strike("engine-0")
        job.run_to_half_of(7)
        job.strike("serving")
        job.finish()
        assert [(e.phase, e.step) for e in job.events(Kind.MEMORY_SNAPSHOT)] == [("restored", 2)]
        assert [job.attempts(name) for name in ("trainer-0", "engine-0")] == [2, 2]
        assert not job.events(Kind.MEMORY) and job.events(Kind.RUN)[0].data["colocated"]

    with GatedJob(tmp_path / "turns", COLOCATED) as turns:
        turns.allow_half_of(STEPS)
        turns.start(*turns.keys).finish()
        assert assert_turns(turns) > STEPS
    runs = turns.folder.path, job.folder.path
    weights = map(load_weights, (runs[0] / "model", runs[0] / "export", runs[1] / "export"))
    assert share_of_update(*weights) == 0


# The writer of an asynchronous checkpoint is lost -----------------------------------------

SAVED = 2
OWN_KEYS = f"""
    --checkpoint.interval {SAVED} --checkpoint.async_mode async --rl.loss_function held_saves:loss
    --rollout.retain_ttl 0
"""


def writer_of_the_save(job):
    query = "SELECT replica_id FROM duties JOIN members ON holder = uuid WHERE kind = 'save'"
    with closing(sqlite3.connect(job.folder.journal / "journal.sqlite")) as journal:
        [(group,)] = journal.execute(query)
    return group


@pytest.fixture(scope="module")
def lost_save(tmp_path_factory):
    """It loses the writer, serving, and then all trainers, during one long rollout. It keeps no
    session, and its model has a width that SGLang pads."""
    folder = tmp_path_factory.mktemp("lost_save")
    model = make_tiny_model(folder / "model", 0, TinySpec(intermediate_size=48))
    gate, slow_disk = folder / "gate", folder / "run/slow-disk"
    with Job(folder / "run") as job:
        job.env["GATE"] = str(gate)
        job.import_from(FAKES)
        gate.write_bytes(bytes(family_job.GROUPS))
        job.start(*family_job.KEYS.split(), *OWN_KEYS.split(), f"--model.hf_assets_path={model}")
        job.wait_step(1)
        slow_disk.touch()
        gate.write_bytes(bytes(SAVED * family_job.GROUPS))
        job.wait_for(lambda: any(folder.glob("run/checkpoint/step-*")), "a save")
        job.writer = writer_of_the_save(job)
        job.strike(lost := f"trainer-{job.writer}")
        job.wait_event(Kind.SPAWN, 2, subject=lost)
        # A group that attaches makes the ledger list a finished save before its writer reports it.
        with stopped(job.process_of(lost), whole_tree=False):
            slow_disk.unlink()
            job.wait_event(Kind.CHECKPOINT, timeout_s=60)

        job.strike("serving")
        job.wait_event(Kind.READY, 2, subject="engine-0")
        job.strike("trainer-0", "trainer-1")
        gate.write_bytes(bytes((family_job.STEPS + 1) * family_job.GROUPS))
        assert job.end() == 0, job.story()
        job.assert_whole()
        assert job.left(within_s=10) == []
    return job


def test_the_survivor_saves_before_the_next_batch_and_no_step_is_lost(lost_save):
    job = lost_save
    first = job.events(Kind.CHECKPOINT)[0]
    assert (first.step, first.data["saved_by"]) == (SAVED, 1 - job.writer)
    assert f"/step-{SAVED}-" in first.data["path"]
    assert {event.step for event in job.events(Kind.RESTORE)} == {SAVED}
    audit = job.audit()
    assert audit.problems == [] and audit.superseded == 0 and len(audit.history) == family_job.STEPS


def test_the_engine_is_adopted(lost_save):
    ready = lost_save.events(Kind.READY, subject="engine-0")
    assert [e.data["adopted"] for e in ready] == [False, True]


def test_padded_weights_are_proved_exactly(lost_save):
    assert {event.data["proof"] for event in lost_save.events(Kind.INSTALL)} == {"exact"}
    assert all(row["logprob_diff/mean"] < 1e-4 for row in lost_save.metrics())
