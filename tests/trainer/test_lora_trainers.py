"""Real trainers reach the same adapter in every layout, and publish it merged into the base."""

import colocated_runs as colocation
import pytest
import torch
from peft_models import load, make_adapter
from trainer_run import TrainerRun
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.models.peft import peft_key
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

STEPS, SCALE = 3, 2
TP = {"parallelism__tensor_parallel_degree": 2}
KEYS = {
    "lora__rank": 3,
    "model__flavor": "hf",
    "training__local_batch_size": 1,  # several micro-batches
    "lr_scheduler__warmup_steps": 0,
    "optimizer__eps": 1e-5,  # a smaller one amplifies the rounding of gradients near zero
    "rl__kl_coef": 0.5,
    "rollout__weight_transport": "disk",
}


def train(folder, model, steps=STEPS, **keys):
    keys = KEYS | {"model__hf_assets_path": model, "groups": 1} | keys
    with TrainerRun(folder, steps=steps, forked=True, **keys) as run:
        run.start_all()
        for group in range(run.groups):
            assert run.wait_exit(f"trainer-{group}", 300) == [0] * run.ranks, run.logs()
        return run


def published(folder, step=STEPS):
    (path,) = folder.glob(f"step-{step}-*")
    return load_weights(path)


def assert_publishes_base_plus_adapter(run, model, dtype=torch.float32):
    adapter, merged = published(run.run.adapters), published(run.run.weights)
    for name, weight in load_weights(model).items():
        keys = [peft_key(name.replace(".weight", f".lora_{x}")) for x in "AB"]
        if keys[0] in adapter:
            a, b = map(adapter.pop, keys)
            assert b.any()
            torch.testing.assert_close(merged[name], weight.to(dtype) + SCALE * b @ a)
        else:
            assert torch.equal(merged[name], weight.to(dtype).float()), name
    assert not adapter


def assert_same_training(run, alone, model):
    assert_publishes_base_plus_adapter(run, model)
    ours, expected = published(run.run.weights), published(alone.run.weights)
    assert share_of_update(load_weights(model), expected, ours) < 1e-4
    for row, other in zip(run.metrics(), alone.metrics(), strict=True):
        assert row["logprob_diff/mean"] > 0.05 and row["ratio/clipped"] == 0
        assert row["grad_norm"] == pytest.approx(other["grad_norm"], rel=1e-4)
        assert row["kl/mean"] == pytest.approx(other["kl/mean"], rel=1e-2, abs=1e-8)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base") / "model"
    return make_tiny_model(folder, 0, TinySpec(tie_word_embeddings=True))


@pytest.fixture(scope="module")
def alone(tmp_path_factory, model):
    return train(tmp_path_factory.mktemp("alone"), model, checkpoint__last_save_in_hf=True)


def test_only_the_adapter_is_trained_and_saved(alone, model):
    assert_publishes_base_plus_adapter(alone, model)
    assert [row["kl/mean"] > 0 for row in alone.metrics()] == [False, True, True]
    assert len(list(alone.run.adapters.iterdir())) == 3
    (index,) = alone.run.path.glob("checkpoint/step-*/.metadata")
    assert b"lora_A" in index.read_bytes() and b"layers." not in index.read_bytes()
    saved = load_weights(alone.run.path / f"checkpoint/hf-step-{STEPS}")
    torch.testing.assert_close(saved, published(alone.run.weights), rtol=0, atol=0)


LAYOUTS = {
    "fsdp": {"ranks": 2, "activation_checkpoint__mode": "full"},
    "fsdp_and_tp": {"ranks": 4, **TP, "activation_checkpoint__mode": "selective"},
    "compiled": {"compile__enable": True, "activation_checkpoint__mode": "full"},
}


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_each_layout_trains_the_same_adapter(tmp_path, model, alone, layout):
    assert_same_training(train(tmp_path, model, **layout), alone, model)


def test_base_and_adapter_leave_a_colocated_device_under_bfloat16(tmp_path):
    keys = {"groups": 1, "ranks": 2, "rollout__engines": 2, "lora__rank": 3, "rl__kl_coef": 0.1}
    keys |= {"training__mixed_precision_param": "bfloat16"}
    runs = [colocation.train(tmp_path, where, **keys) for where in ("colocated", "separate")]
    colocation.assert_same_training(*runs)
    colocation.assert_nothing_held(runs[0])


def test_a_separate_reference_equals_the_base(tmp_path, model, alone):
    assert_same_training(train(tmp_path, model, rl__kl_reference=model), alone, model)


def test_a_sharded_initial_adapter_is_the_reference_like_its_merged_model(tmp_path, model):
    adapter = make_adapter(model, tmp_path / "adapter")
    load(model, adapter).merge_and_unload().save_pretrained(tmp_path / "merged")
    keys = {"lora__rank": 0, "lora__adapter_path": adapter}
    merged = train(tmp_path / "alone", model, rl__kl_reference=tmp_path / "merged", **keys)
    train(tmp_path / "sharded", model, 1, ranks=3, **keys)
    run = train(tmp_path / "sharded", model, ranks=4, **TP, **keys)
    kl = [row["kl/mean"] for row in run.metrics()]
    assert kl[0] == 0 < kl[1]
    assert kl == pytest.approx([row["kl/mean"] for row in merged.metrics()], rel=1e-2, abs=1e-8)


def test_a_run_resumes_with_other_layouts(tmp_path, model, alone):
    for steps, layout in enumerate([{"ranks": 2, **TP}, {}, {"ranks": 3}], 1):
        run = train(tmp_path, model, steps, checkpoint__async_mode="async", **layout)
    assert {event["step"] for event in run.events("restore")} == {1, 2}
    assert_same_training(run, alone, model)


def test_a_bfloat16_base_has_a_float32_adapter(tmp_path, model):
    keys = dict.fromkeys(["training__dtype", "training__mixed_precision_param"], "bfloat16")
    run = train(tmp_path, model, **keys)
    assert_publishes_base_plus_adapter(run, model, torch.bfloat16)
    assert all((t != t.bfloat16()).any() for t in published(run.run.adapters).values())


def test_the_default_base_under_bfloat16_gives_the_bits_of_a_float32_base(tmp_path, model):
    """The first has no FSDP, which casts the second. The model's file is in float32."""
    keys = {"training__mixed_precision_param": "bfloat16", "checkpoint__last_save_in_hf": True}
    keys |= {"rollout__engine_args": '["--dtype=bfloat16"]'}
    narrow = train(tmp_path / "narrow", model, **keys)
    wide = train(tmp_path / "wide", model, training__dtype="float32", **keys)
    assert_publishes_base_plus_adapter(narrow, model, torch.bfloat16)
    saved = [load_weights(run.run.path / f"checkpoint/hf-step-{STEPS}") for run in (narrow, wide)]
    torch.testing.assert_close(*saved, rtol=0, atol=0)
