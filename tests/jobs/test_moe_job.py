"""Qwen3-MoE with expert parallelism in a real job."""

import pytest
import serving_role
import torch
from family_job import (
    assert_engine_routes,
    assert_exported,
    assert_healed,
    assert_served,
    train_with_a_kill,
)
from hf_models import transformers_model
from moe_models import make_moe
from reference_replay import ReplayReference
from reference_trainer import UpdatesReference
from safetensors.torch import load_file
from torch.nn.utils.rnn import pad_sequence
from trainer_results import TRAINED, trained

from torchtitan_rl_ft.base.events.log import Kind

pytestmark = pytest.mark.extended

REPLAY = {
    "rl.updates_per_batch": 2,
    "rl.samples_per_prompt": 4,
    "optimizer.lr": 3e-3,
    "optimizer.weight_decay": 0.0,
    "lr_scheduler.warmup_steps": 2,
    "rollout.save_debug_rollout_data": "rollouts/{rollout_id}.safetensors",
    "rollout.save_debug_train_data": TRAINED,
}


def second_update_error(job, model, kind):
    """How far the log-probs of that update are from those of an independent trainer."""
    run = job.folder.path
    keys = {"model.hf_assets_path": model, "training.steps": 1, "rollout.max_response_tokens": 12}
    reference = kind(run, REPLAY | keys, reward=lambda response: 0.0)
    batch, dump = reference.batch(1), load_file(run / "rollouts/1.safetensors")
    batch.advantages = dump["advantages"]
    first, second = reference.parts(batch)
    reference.update(reference.model, reference.optimizer, first, reference.learning_rate(1))
    second.mask &= second.advantages[:, None] != 0  # the job skips the others
    expected = reference.logprobs(reference.model, second)[second.mask].detach()
    found = torch.tensor(trained(run, 1).arrays["policy_logprobs"]).split(batch.lengths.tolist())
    found = pad_sequence(found, batch_first=True)[len(first) :, 1:]
    return float((found[second.mask] - expected).abs().max())


@pytest.mark.ci
@pytest.mark.timeout(500)
def test_a_killed_group_heals_its_experts_and_the_engine_gets_exact_weights(tmp_path):
    model = make_moe(tmp_path / "model")
    keys = "--parallelism.expert_parallel_degree=2", "--export.max_shard_size_gb=5e-5"
    job = train_with_a_kill(tmp_path, model, *keys, *(f"--{k}={v}" for k, v in REPLAY.items()))
    assert second_update_error(job, model, ReplayReference) < 1e-3
    assert second_update_error(job, model, UpdatesReference) > 1e-2
    assert_engine_routes(job.folder.path / "rollouts/1.safetensors", transformers_model(model))
    assert_healed(job)
    assert_served(job, "exact")
    assert {event.data["transport"] for event in job.events(Kind.INSTALL)} == {"memory"}
    assert assert_exported(job, model, transformers_model) == set()
    assert len(list(job.folder.export.glob("model-*-of-*.safetensors"))) > 1


@pytest.mark.timeout(300)
def test_logprobs_stay_the_same_when_an_answer_continues_alone(tmp_path, monkeypatch):
    model = make_moe(tmp_path / "initial", like_the_hub=False, moe_intermediate_size=16)  # padded
    prompt = [3 + i * i % 13 for i in range(40)]
    monkeypatch.setattr(serving_role, "tiny_model", lambda _: model)
    with serving_role.serving_role(tmp_path, engines=1, max_restarts=0) as role:

        def greedy(name, given, n):
            sampling = {"max_new_tokens": 20 - len(given), "ignore_eos": True, "top_k": 1}
            return role.generate(name, input_ids=prompt + given, n=n, sampling=sampling)[-1]

        role.until_started(200)
        assert role.publish(1)["installed"] == [0]
        whole = greedy("whole", [], n=7)
        continued = greedy("continued", whole["output_ids"][:9], n=1)
    assert continued["logprobs"] == whole["logprobs"][9:] and any(continued["logprobs"])
