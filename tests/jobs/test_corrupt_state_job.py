"""A real job in which bits of either group flip exports the model of a job without faults."""

import pytest
import torch
from reference_jobs import Case, run_job
from weight_distance import load_weights

from torchtitan_rl_ft.events.log import Kind

pytestmark = [pytest.mark.extended, pytest.mark.timeout(500)]

KEYS = {
    "checkpoint.enable": True,
    "checkpoint.interval": 4,
    "fault_tolerance.min_replica_size": 2,
    "rl.eval_prompts": 8,
    "rl.eval_interval": 5,
}
FAULTS = (
    "corrupt trainer-1 weights with bit 31 in step 2",
    "corrupt trainer-0 update with bit 0 in step 7",
    "corrupt trainer-1 optimizer with bit 30 until replaced in step 9",
    "corrupt trainer-0 weights with bit 31 in step 12",
)


def test_flips_in_either_group_leave_no_trace_in_the_export(tmp_path_factory):
    job = run_job(tmp_path_factory.mktemp("flips"), Case(KEYS, faults=FAULTS))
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
    healthy = run_job(tmp_path_factory.mktemp("healthy"), Case(KEYS))
    assert not healthy.events(Kind.FAULT)
    exports = (load_weights(each.folder.export) for each in (job, healthy))
    torch.testing.assert_close(*exports, rtol=0, atol=0)
