"""Each family is trained on two FSDP ranks, exported, and served by a real engine."""

import pytest
import serving_role
import torch
from hf_models import VARIANTS, make_model, titan_model, transformers_model
from model_configs import edit_config
from trainer_run import TrainerRun, steps_of

from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.weights.manifest import checkpoint_manifest

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

KEYS = {
    "llama3": {},
    "qwen2-yarn": {"checkpoint__last_save_model_only": True, "checkpoint__async_mode": "async"},
    "qwen3-linear": {
        "fault_tolerance__semi_sync_method": "diloco",
        "fault_tolerance__sync_steps": 2,
    },
}


def train(run):
    with run:
        run.start_all()
        assert run.wait_exit("trainer-0", 200) == [0, 0], run.logs()


@pytest.fixture(scope="module", params=KEYS)
def trained(request, tmp_path_factory):
    path = tmp_path_factory.mktemp(request.param)
    model = make_model(path / "initial", request.param)
    if "yarn" in request.param:
        yarn = VARIANTS[request.param]["rope_scaling"]
        edit_config(model, {"rope_scaling": yarn | {"attn_factor": 0.8}})
    run = TrainerRun(
        path,
        steps=2,
        groups=1,
        ranks=2,
        forked=True,
        model__hf_assets_path=model,
        checkpoint__last_save_in_hf=True,
        **KEYS[request.param],
    )
    train(run)
    export_checkpoint(path, path / "out")
    return run


def test_exports_equal_the_published_policy(trained):
    path = trained.run.path
    published = checkpoint_manifest(next(path.glob("weights/step-2-*")))
    for folder in ("out", "checkpoint/hf-step-2"):
        assert checkpoint_manifest(path / folder).model_digest == published.model_digest
    initial = transformers_model(path / "initial").state_dict()
    final = transformers_model(path / "out").state_dict()
    for name, tensor in initial.items():
        # Trained, and loaded into the right place: the initial values have a spread of 0.2.
        assert 0 < (final[name] - tensor).abs().max() < 0.02, name


def test_the_run_resumes_after_last_save_in_hf(trained):
    trained.steps = 3
    trained.set(training__steps=3)
    train(trained)
    assert [event["step"] for event in trained.events("restore")] == [2]
    assert steps_of(trained) == [1, 2, 3]


def test_a_real_engine_agrees_with_the_trainer(trained, tmp_path, monkeypatch):
    path, prompt = trained.run.path, [3 + i * i % 13 for i in range(40)]
    monkeypatch.setattr(serving_role, "tiny_model", lambda _: path / "initial")
    with serving_role.serving_role(tmp_path, engines=1) as role:
        role.until_started(200)
        role.model = path / "out"
        assert role.publish(2)["installed"] == [0]
        assert [event["data"]["proof"] for event in role.events("publish")] == ["exact"]
        samples = role.generate("log-probs", input_ids=prompt)
    tokens = torch.tensor([prompt + sample["output_ids"] for sample in samples])
    logprobs = titan_model(path / "out")(tokens[:, :-1]).log_softmax(-1)
    expected = logprobs.gather(-1, tokens[:, 1:, None])[:, len(prompt) - 1 :, 0]
    served = torch.tensor([sample["logprobs"] for sample in samples])
    torch.testing.assert_close(served, expected, rtol=0, atol=1e-3)
