"""The memory and disk that `check` counts for the records of tokens."""

import pytest
from record_kinds import BOTH

from torchtitan_rl_ft.config.planning import record_memory
from torchtitan_rl_ft.config.planning.disk import disk_uses
from torchtitan_rl_ft.config.planning.estimates import loads
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.model_sizes import size_of
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.tiny import make_tiny_model

KEYS = """
    --rl.mode=sync --rl.groups_per_step=5 --rl.samples_per_prompt=4 --training.steps=3
    --rollout.max_prompt_tokens=10 --rollout.max_response_tokens=100
    --fault_tolerance.enable --fault_tolerance.replica_groups=2
"""


def test_records_count_only_for_a_job_that_needs_them(tmp_path, monkeypatch):
    model = size_of(make_tiny_model(tmp_path / "model", 0))
    job = resolve([*KEYS.split(), f"--job.dump_folder={tmp_path}/run"])

    def counted():
        ((_, own),) = loads(job, JobPlan.of(job.sections).on_host((), None), model)
        memory = [load.host_bytes for load in own if load.name == "token records"]
        return memory, [use.most for use in disk_uses(job, model) if use.name == "token records"]

    assert counted() == ([], [])
    monkeypatch.setattr(record_memory, "needed_kinds", lambda job, model: BOTH)
    batch = 20 * (100 * 16 + 110 * 6 + 2 * 110 * 4)
    # Serving, rollout, and two groups that may each be left alone. Three batches, and one more.
    assert counted() == ([pytest.approx(4 * 0.6 * batch, abs=4)], [4 * batch])
