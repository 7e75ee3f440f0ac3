"""Each wrapped family completes a job with a kill, a heal and an export."""

import pytest
import torch
from compile_logs import LOGGED, assert_compiled_in_the_warm_up_alone
from family_job import assert_exported, assert_healed, assert_served, train_with_a_kill
from job_run import Job
from wrapped_models import PROCESSORS, make_wrapped, released_class

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.weights.carried import carried_tensors

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    ("variant", "proof", "keys"),
    [
        ("qwen3_5", "witness", ""),
        ("gemma3", "witness", "--rollout.weight_transport=disk"),
        ("mistral", "exact", "--rl.kl_coef=0.01"),
        ("phi3", "exact", ""),
        ("olmo2", "witness", ""),
        ("qwen3_5_text", "witness", "--lora.rank=4"),
        ("gemma3_text", "witness", ""),
        ("glm4", "exact", ""),
        ("ministral3", "exact", ""),
        ("seed_oss", "witness", ""),
        ("smollm3", "witness", "--lora.rank=4"),
    ],
)
def test_a_job_survives_a_kill(tmp_path, variant, proof, keys):
    model = make_wrapped(tmp_path / "model", variant)
    job = train_with_a_kill(tmp_path, model, *keys.split())
    assert_healed(job)
    assert_served(job, proof)
    unchanged = assert_exported(job, model, released_class)
    for name in released_class(model).state_dict():
        in_tower = name.startswith(("model.vis", "model.multi_modal"))
        assert (name in unchanged) == (in_tower or ("lora" in keys and "_proj" not in name)), name
    before, after = carried_tensors(model), carried_tensors(job.folder.export)
    assert bool(before) == (variant in PROCESSORS)
    torch.testing.assert_close(after, before, rtol=0, atol=0, check_dtype=False)
    assert all((job.folder.export / name).exists() for name in PROCESSORS.get(variant, ()))


def test_a_compiled_job_survives_a_kill(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_LOGS", LOGGED["TORCH_LOGS"])
    model = make_wrapped(tmp_path / "model", "qwen3_5_text")
    keys = "--compile.enable --compile.backend=aot_eager --activation_checkpoint.mode=full"
    job = train_with_a_kill(tmp_path, model, *keys.split())
    assert_healed(job)
    assert_served(job, "witness")
    assert not assert_exported(job, model, released_class)
    assert_compiled_in_the_warm_up_alone(job.folder.path.rglob("*.log"))


@pytest.mark.parametrize(
    ("variant", "key"),
    [
        ("qwen3_5", "--rollout.placement=colocated"),
        ("smollm3", "--rollout.placement=colocated"),
        ("gemma3", "--rl.mode=async --rl.max_policy_age=1"),
    ],
)
def test_two_engines_are_witnesses_for_each_other(tmp_path, variant, key):
    model = make_wrapped(tmp_path / "model", variant)
    with Job(tmp_path / "run") as job:
        keys = [
            "--training.steps=3",
            "--rollout.engines=2",
            "--rollout.min_engines=2",
            *key.split(),
        ]
        job.start(f"--model.hf_assets_path={model}", "--rl.eval_prompts=0", *keys)
        assert job.end() == 0 and not job.events(Kind.FAULT), job.story()
    assert len({event.data["subject"] for event in job.events(Kind.INSTALL)}) == 2
    on_policy = job.metrics()[:1] if "async" in key else job.metrics()
    assert all(row["logprob_diff/mean"] < 1e-4 for row in on_policy)
