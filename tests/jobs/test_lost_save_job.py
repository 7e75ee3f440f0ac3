"""A real job loses the writer of an asynchronous checkpoint, serving, and then all trainers, during
one long rollout. It keeps no session, and its model has a width that SGLang pads."""

import sqlite3
from contextlib import closing

import pytest
from family_job import GROUPS, KEYS, STEPS
from job_run import FAKES, Job

from torchtitan_rl_ft.chaos.faults import stopped
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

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
def job(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lost_save")
    model = make_tiny_model(folder / "model", 0, TinySpec(intermediate_size=48))
    gate, slow_disk = folder / "gate", folder / "run/slow-disk"
    with Job(folder / "run") as job:
        job.env["GATE"] = str(gate)
        job.import_from(FAKES)
        gate.write_bytes(bytes(GROUPS))
        job.start(*KEYS.split(), *OWN_KEYS.split(), f"--model.hf_assets_path={model}")
        job.wait_step(1)
        slow_disk.touch()
        gate.write_bytes(bytes(SAVED * GROUPS))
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
        gate.write_bytes(bytes((STEPS + 1) * GROUPS))
        assert job.end() == 0, job.story()
        job.assert_whole()
        assert job.left(within_s=10) == []
    return job


def test_the_survivor_saves_before_the_next_batch_and_no_step_is_lost(job):
    first = job.events(Kind.CHECKPOINT)[0]
    assert (first.step, first.data["saved_by"]) == (SAVED, 1 - job.writer)
    assert f"/step-{SAVED}-" in first.data["path"]
    assert {event.step for event in job.events(Kind.RESTORE)} == {SAVED}
    audit = job.audit()
    assert audit.problems == [] and audit.superseded == 0 and len(audit.history) == STEPS


def test_the_engine_is_adopted(job):
    assert [e.data["adopted"] for e in job.events(Kind.READY, subject="engine-0")] == [False, True]


def test_padded_weights_are_proved_exactly(job):
    assert {event.data["proof"] for event in job.events(Kind.INSTALL)} == {"exact"}
    assert all(row["logprob_diff/mean"] < 1e-4 for row in job.metrics())
