"""The wrapped families with experts, on several ranks and in real trainers."""

import json
import os
import subprocess
import sys

import pytest
import torch
from compile_logs import LOGGED, assert_compiled_in_the_warm_up_alone
from trainer_run import TrainerRun, steps_of
from weight_distance import load_weights
from wrapped_models import WITH_EXPERTS, make_wrapped, released_class

from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.model_identity import record_model
from torchtitan_rl_ft.models.architecture import is_stored_buffer
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

EP = "parallelism__expert_parallel_degree"
SHARDED = [*WITH_EXPERTS, "gemma4", "qwen3_vl"]
BFLOAT16 = {"training__mixed_precision_param": "bfloat16"}


@pytest.fixture(scope="module")
def errors_by_rank(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ranks")
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", "sharded_families", folder, *SHARDED]
    process = subprocess.run(command, env=env, capture_output=True, text=True)
    assert process.returncode == 0, process.stdout[-500:] + process.stderr[-5000:]
    return json.loads((folder / "errors.json").read_text())


@pytest.mark.parametrize("variant", SHARDED)
def test_four_ranks_have_the_log_probs_and_gradients_of_transformers(errors_by_rank, variant):
    assert ("ep_and_fsdp" in errors_by_rank[0][variant]) == (variant in WITH_EXPERTS)
    for rank in errors_by_rank:
        for layout, errors in rank[variant].items():
            assert all(error < 1e-4 for error in errors.values()), (layout, errors)


def train(path, model, steps, ranks, groups=1, **keys):
    keys |= {"model__hf_assets_path": model, "lr_scheduler__warmup_steps": 0}
    keys["fault_tolerance__min_replica_size"] = groups
    with TrainerRun(path, steps=steps, groups=groups, ranks=ranks, forked=True, **keys) as run:
        record_model(Resolved.read(path), fresh=False)
        run.env |= LOGGED if "compile__enable" in keys else {}
        run.start_all()
        for group in range(groups):
            assert run.wait_exit(f"trainer-{group}", 800) == [0] * ranks, run.logs()
    return run


def assert_only_the_decoder_changed(model, trained):
    """Returns the dtypes of the tensors that are not stored buffers."""
    before, after, carried = load_weights(model), load_weights(trained), read_architecture(model)
    assert after.keys() == {name for name in before if "rotary_emb" not in name}
    for name, tensor in after.items():
        if is_stored_buffer(name) or name.startswith(carried.carried):
            assert torch.equal(tensor.float(), before[name].float()), name
        assert tensor.dtype == torch.float32 or not is_stored_buffer(name)
    assert any(not torch.equal(t.float(), before[n].float()) for n, t in after.items())
    return {tensor.dtype for name, tensor in after.items() if not is_stored_buffer(name)}


def test_a_checkpoint_resumes_with_another_layout(tmp_path):
    model, path = make_wrapped(tmp_path / "model", "glm4_moe_lite"), tmp_path / "resumed"
    train(tmp_path / "alone", model, 3, ranks=1)
    train(path, model, 1, ranks=4, **{EP: 2})
    train(path, model, 2, ranks=3)
    run = train(path, model, 3, ranks=2, **{EP: 2})
    assert [event["step"] for event in run.events("restore")] == [1, 2]
    for folder in (tmp_path / "alone", path):
        export_checkpoint(folder, folder / "out")
    initial, alone, resumed = map(load_weights, (model, tmp_path / "alone/out", path / "out"))
    for name, expected in alone.items():
        assert (resumed[name] - expected).norm() <= 0.01 * (expected - initial[name]).norm(), name
    published = load_weights(next(run.run.weights.glob("step-3-*")))
    torch.testing.assert_close(published, resumed, rtol=0, atol=0)
    assert_only_the_decoder_changed(model, path / "out")


MODEL_ONLY = {"checkpoint__last_save_model_only": True, "checkpoint__export_dtype": "bfloat16"}
MODES = {
    "model_only": ("deepseek_v3", {**MODEL_ONLY, "rollout__journal": False}),
    "bfloat16": ("glm4_moe", {**BFLOAT16, "training__dtype": "bfloat16", "rl__kl_coef": 0.1}),
    "lora": ("glm4_moe_lite", {**BFLOAT16, "training__dtype": "bfloat16", "lora__rank": 4}),
    "updates": ("gemma4-moe", {**BFLOAT16, "rl__updates_per_batch": 2, "rl__loss": "gspo"}),
    "diloco": (
        "deepseek_v3-moonlight",
        {"fault_tolerance__semi_sync_method": "diloco", "fault_tolerance__sync_steps": 2},
    ),
}
COMPILED = BFLOAT16 | {"compile__enable": True, "compile__backend": "aot_eager"}
MODES |= {
    f"compiled-{variant}": (variant, COMPILED | {"activation_checkpoint__mode": checkpointing})
    for variant, checkpointing in (
        ("glm4_moe_lite", "full"),
        ("qwen3_5_moe_text", "selective"),
        ("gemma4-moe", "none"),
    )
}


@pytest.mark.parametrize("mode", MODES)
def test_two_groups_stay_equal_and_round_no_stored_buffer(tmp_path, mode):
    variant, keys = MODES[mode]
    model, path = make_wrapped(tmp_path / "model", variant), tmp_path / "run"
    run = train(path, model, 2, ranks=2, groups=2, **{EP: 2}, **keys)
    assert steps_of(run) == [1, 2]
    for rank in (0, 1):
        assert run.probe(0, rank)[2]["parameters"] == run.probe(1, rank)[2]["parameters"]
    if "compiled" in mode:
        assert_compiled_in_the_warm_up_alone(path.glob("*.log"))
    assert_only_the_decoder_changed(model, next(run.run.weights.glob("step-2-*")))
    export_checkpoint(path, path / "out", dtype="bfloat16")
    assert assert_only_the_decoder_changed(model, path / "out") == {torch.bfloat16}
    released_class(path / "out")
