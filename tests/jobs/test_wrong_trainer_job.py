"""Real jobs with a trainer group, or a batch, that gives wrong gradients or a corrupt state."""

import json

import pytest
import torch
from job_run import Job
from reference_jobs import Case, run_job
from strength import all_ready
from threaded_groups import assert_equal
from weight_distance import load_weights

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import SECOND_OPINION, ExitCode

pytestmark = [pytest.mark.extended, pytest.mark.timeout(500)]

# Wrong gradients --------------------------------------------------------------------------

KEYS = "--rollout.engines 1 --rollout.retain_ttl 0 --rl.eval_prompts 0"


def flags(*faults, keys="--training.steps 22"):
    return *f"{KEYS} {keys}".split(), "--chaos.enable", "--chaos.faults", json.dumps(faults)


def verdicts(job):
    found = (e for e in job.events(Kind.FAULT) if e.phase == "wrong_share")
    return [(e.data["verdict"], *e.data["parts"]) for e in found]


def test_wrong_groups_are_replaced_or_parked_and_change_no_bit(tmp_path_factory):
    with Job(tmp_path_factory.mktemp("wrong") / "run") as job:
        job.must_recover = False  # trainer-1 ends parked
        job.start_holdable(
            *flags(
                "corrupt trainer-0 gradient with element 4e9 until replaced in step 1",
                "corrupt trainer-1 gradient with factor 1000 once in step 6",
                "corrupt trainer-1 gradient with nan permanently in step 15",
            )
        )
        for step, name in ((2, "trainer-0"), (15, "trainer-1")):  # do not outrun the replacement
            job.wait_step(step)
            job.hold_rewards()
            job.wait_event(Kind.SPAWN, 2, subject=name)
            job.wait_for(lambda: job.events(Kind.PARK) or all_ready(job.events()), name)
            job.release_rewards()
        assert job.end() == 0, job.story()
        assert verdicts(job) == [
            ("persistent_error", "trainer-0"),
            ("transient_error", "trainer-1"),
            *[("persistent_error", "trainer-1")] * 2,
        ]
        assert job.metrics()[13]["participants"] == 2 and not job.audit().problems
        assert [e.data["subject"] for e in job.events(Kind.PARK)] == ["trainer-1"]
    with Job(tmp_path_factory.mktemp("calm") / "run") as calm:
        assert calm.start_holdable(*flags()).end() == 0, calm.story()
        assert not any(row["rerun/suspicions"] for row in calm.metrics())
    assert_equal(*(load_weights(j.folder.path / "export") for j in (job, calm)))


def test_a_batch_that_gives_nan_everywhere_is_dropped_by_the_key_that_the_error_names(tmp_path):
    key = "recovery.drop_non_finite_batches"
    keys = "--training.steps 5 --fault_tolerance.min_replica_size 2"
    command = flags("corrupt batch with nan in step 3", keys=keys)
    with Job(tmp_path / "run") as job:
        assert job.start(*command).end() == ExitCode.NUMERIC, job.story()
        (error,) = job.error_lines()
        assert key in error and "trainer-" not in error
        assert job.start(*command, f"--{key}").end() == 0, job.story()
        assert [row["step"] for row in job.metrics()] == [1, 2, 3, 4, 5]
        assert len(job.events(Kind.DROP, batch=3)) == 1 and "dropped" in job.out() + job.err()
        assert not verdicts(job) and not job.audit().problems
        job.assert_whole()


def test_a_lone_group_takes_its_successor_as_the_second_opinion(tmp_path):
    keys = """
        --training.steps 7 --checkpoint.interval 7 --fault_tolerance.replica_groups 1
        --fault_tolerance.ranks_per_group 2 --rl.updates_per_batch 2 --recovery.role_max_restarts 1
        --recovery.inprocess_restart --recovery.drop_non_finite_batches
        --recovery.memory_snapshot false
    """
    faults = (
        "corrupt trainer-0.1 gradient with element 1e12 until replaced in step 2",
        "corrupt trainer-0.0 gradient with nan until replaced in step 4",
        "corrupt batch with nan in step 6",
    )
    with Job(tmp_path / "run") as job:
        assert job.start(*flags(*faults, keys=keys)).end() == 0, job.story()
        assert verdicts(job) == [("transient_error", "trainer-0")] * 2
        exits = job.events(Kind.EXIT, subject="trainer-0", returncode=SECOND_OPINION)
        assert [e.phase for e in exits] == ["stopped"] * 3 and not job.events(Kind.PARK)
        assert [row["step"] for row in job.metrics()] == list(range(1, 8))
        assert max(row["grad_norm"] for row in job.metrics()) < 100
        assert len(job.events(Kind.DROP, batch=6)) == 1 and not job.events(Kind.SUPERSEDE)
        assert not job.audit().problems and "2 survived (trainer 2)" in job.out()
        job.assert_whole()


# Bits of the state flip -------------------------------------------------------------------

TWO_GROUPS = {
    "checkpoint.enable": True,
    "checkpoint.interval": 4,
    "fault_tolerance.min_replica_size": 2,
    "rl.eval_prompts": 8,
    "rl.eval_interval": 5,
}
FLIPS = (
    "corrupt trainer-1 weights with bit 31 in step 2",
    "corrupt trainer-0 update with bit 0 in step 7",
    "corrupt trainer-1 optimizer with bit 30 until replaced in step 9",
    "corrupt trainer-0 weights with bit 31 in step 12",
)


def test_flips_in_either_group_leave_no_trace_in_the_export(tmp_path_factory):
    job = run_job(tmp_path_factory.mktemp("flips"), Case(TWO_GROUPS, faults=FLIPS))
    assert [(e.step, e.data["verdict"], *e.data["parts"]) for e in job.events(Kind.FAULT)] == [
        (2, "transient_error", "trainer-1"),
        (7, "transient_error", "trainer-0"),
        (9, "transient_error", "trainer-1"),
        (10, "persistent_error", "trainer-1"),
        (12, "transient_error", "trainer-0"),
    ]
    assert [e.step for e in job.events(Kind.SUPERSEDE)] == [4]
    assert (job.attempts("trainer-0"), job.attempts("trainer-1")) == (1, 2)
    assert job.newest_checkpoint() == 12
    healthy = run_job(tmp_path_factory.mktemp("healthy"), Case(TWO_GROUPS))
    assert not healthy.events(Kind.FAULT)
    exports = (load_weights(each.folder.export) for each in (job, healthy))
    torch.testing.assert_close(*exports, rtol=0, atol=0)
