"""With wrapped experts, a job that loses a trainer and its engine ends with the weights of one that
loses nothing. tests/trainer/test_wrapped_experts.py has the gradients of every family."""

import pytest
import torch
from family_job import (
    STEPS,
    assert_engine_routes,
    assert_exported,
    assert_healed,
    assert_served,
    train_with_a_kill,
)
from fine_tunes import save_again
from job_run import Job
from weight_distance import load_weights
from wrapped_models import GEMMA4_EXPERTS, make_wrapped, released_class

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.models.architecture import is_stored_buffer
from torchtitan_rl_ft.models.families import read_architecture

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

EXPERT_KEYS = "--parallelism.expert_parallel_degree=2 --rl.updates_per_batch=2"
DUMPS = "--rollout.save_debug_rollout_data=rollouts/{rollout_id}.safetensors"
KEYS = {"deepseek_v3": "--activation_checkpoint.mode=full", "qwen3_5_moe_text": "--lora.rank=4"}


@pytest.mark.parametrize("variant", KEYS)
def test_kills_change_no_bit_of_the_weights(tmp_path, variant):
    model = make_wrapped(tmp_path / "model", variant)
    keys = [DUMPS, *KEYS[variant].split(), *EXPERT_KEYS.split()]
    calm = train_with_a_kill(tmp_path / "calm", model, *keys, victims=())
    job = train_with_a_kill(tmp_path / "killed", model, *keys, victims=("trainer-1", "engine-0"))
    assert_healed(job)
    assert_served(job, "witness", installs=STEPS + 2)
    assert_engine_routes(job.folder.path / "rollouts/1.safetensors", released_class(model))
    initial, exported = load_weights(model), load_weights(job.folder.export)
    torch.testing.assert_close(exported, load_weights(calm.folder.export), rtol=0, atol=0)

    assert_exported(job, model, released_class)
    assert exported.keys() == {name for name in initial if "rotary_emb" not in name}
    carried = read_architecture(model).carried
    for name, tensor in exported.items():
        untrained = is_stored_buffer(name) or name.startswith(carried)
        changed = not torch.equal(tensor, initial[name].float())
        if "--lora.rank=4" in keys:
            assert not (changed and (untrained or ".experts." in name)), name
        elif ".experts." not in name or untrained:  # an expert may get no token
            assert changed != untrained, name


def test_a_model_that_transformers_has_saved_keeps_its_names(tmp_path):
    released = make_wrapped(tmp_path / "released", "gemma4_text", **GEMMA4_EXPERTS)
    model = save_again(released, tmp_path / "model", "rebuilt")
    job = train_with_a_kill(
        tmp_path, model, *EXPERT_KEYS.split(), victims=("trainer-1", "engine-0")
    )
    assert_healed(job)
    assert_served(job, "witness", installs=STEPS + 2)
    unchanged = assert_exported(job, model, released_class)
    assert all(is_stored_buffer(name) for name in unchanged)
    exported = load_weights(job.folder.export)
    assert exported.keys() == load_weights(model).keys()
    assert "model.layers.0.experts.gate_up_proj" in exported


def test_two_bfloat16_engines_take_versions_with_float32_buffers(tmp_path):
    model = make_wrapped(tmp_path / "model", "gemma4-moe")
    keys = "--training.steps=3 --rollout.engines=2 --rollout.min_engines=2 --rl.eval_prompts=0"
    keys += " --rl.mode=async --rl.max_policy_age=1"
    keys += ' --rollout.engine_args=["--dtype=bfloat16"] --checkpoint.export_dtype=bfloat16'
    with Job(tmp_path / "run") as job:
        job.start(f"--model.hf_assets_path={model}", *keys.split())
        assert job.end() == 0 and not job.events(Kind.FAULT), job.story()
    assert len({event.data["subject"] for event in job.events(Kind.INSTALL)}) == 2
    assert job.metrics()[0]["logprob_diff/mean"] < 0.1
    initial = load_weights(model)
    for name, tensor in load_weights(job.folder.export).items():
        assert tensor.dtype == (torch.float32 if is_stored_buffer(name) else torch.bfloat16)
        assert not is_stored_buffer(name) or torch.equal(tensor, initial[name].float())
