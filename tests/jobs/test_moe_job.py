"""Qwen3-MoE with expert parallelism in a real job."""

import pytest
from family_job import assert_exported, assert_healed, assert_served, train_with_a_kill
from hf_models import transformers_model
from moe_models import make_moe

from torchtitan_rl_ft.events.log import Kind


@pytest.mark.timeout(500)
def test_a_killed_group_heals_its_experts_and_the_engine_gets_exact_weights(tmp_path):
    model = make_moe(tmp_path / "model")
    job = train_with_a_kill(tmp_path, model, "--parallelism.expert_parallel_degree=2")
    assert_healed(job)
    assert_served(job, "exact")
    assert {event.data["transport"] for event in job.events(Kind.INSTALL)} == {"nixl"}
    assert assert_exported(job, model, transformers_model) == set()
