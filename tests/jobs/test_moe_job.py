"""Qwen3-MoE with expert parallelism in a real job."""

import pytest
import serving_role
from family_job import assert_exported, assert_healed, assert_served, train_with_a_kill
from hf_models import transformers_model
from moe_models import make_moe

from torchtitan_rl_ft.events.log import Kind

pytestmark = pytest.mark.extended


@pytest.mark.ci
@pytest.mark.timeout(500)
def test_a_killed_group_heals_its_experts_and_the_engine_gets_exact_weights(tmp_path):
    model = make_moe(tmp_path / "model")
    keys = "--parallelism.expert_parallel_degree=2", "--export.max_shard_size_gb=5e-5"
    job = train_with_a_kill(tmp_path, model, *keys)
    assert_healed(job)
    assert_served(job, "exact")
    assert {event.data["transport"] for event in job.events(Kind.INSTALL)} == {"nixl"}
    assert assert_exported(job, model, transformers_model) == set()
    assert len(list(job.folder.export.glob("model-*-of-*.safetensors"))) > 1


@pytest.mark.timeout(300)
def test_logprobs_stay_the_same_when_an_answer_continues_alone(tmp_path, monkeypatch):
    model = make_moe(tmp_path / "initial", like_the_hub=False, moe_intermediate_size=16)  # padded
    prompt = [3 + i * i % 13 for i in range(40)]
    monkeypatch.setattr(serving_role, "tiny_model", lambda _: model)
    with serving_role.serving_role(tmp_path, engines=1, engine_max_restarts=0) as role:

        def greedy(name, given, n):
            sampling = {"max_new_tokens": 20 - len(given), "ignore_eos": True, "top_k": 1}
            return role.generate(name, input_ids=prompt + given, n=n, sampling=sampling)[-1]

        role.until(lambda: "starting" not in role.states(), 200)
        assert role.publish(1)["installed"] == [0]
        whole = greedy("whole", [], n=7)
        continued = greedy("continued", whole["output_ids"][:9], n=1)
    assert continued["logprobs"] == whole["logprobs"][9:] and any(continued["logprobs"])
