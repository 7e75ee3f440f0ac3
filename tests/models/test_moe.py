"""Qwen3-MoE computes what transformers computes, and what cannot work is refused by name."""

import shutil

import pytest
import torch
import torch.distributed.checkpoint as dcp
from hf_models import titan_model, transformers_model
from model_configs import edit_config, problems
from moe_models import make_moe
from start_rules import said_by

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.rules.sizes import expert_parallelism
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.weights.engine_parameters import layout_arguments
from torchtitan_rl_ft.weights.export import dcp as export_dcp
from torchtitan_rl_ft.weights.export.writer import write_export
from torchtitan_rl_ft.weights.manifest import checkpoint_manifest
from torchtitan_rl_ft.weights.proof import EngineLayout

pytestmark = pytest.mark.filterwarnings(
    "ignore:torch.distributed is disabled", "ignore:In CPU autocast"
)
DEGREE = "--parallelism.expert_parallel_degree"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return make_moe(tmp_path_factory.mktemp("moe"))


@pytest.mark.parametrize(
    "variant", [{}, {"like_the_hub": False}, {"norm_topk_prob": False, "attention_bias": True}]
)
def test_logits_and_gradients_match_transformers(tmp_path, variant):
    source, tokens = make_moe(tmp_path, **variant), torch.randint(16, (2, 100))
    assert problems(source) == []
    ours, theirs = (load(source).requires_grad_() for load in (titan_model, transformers_model))
    logits, expected = ours(tokens), theirs(tokens).logits
    torch.testing.assert_close(logits, expected, rtol=0, atol=1e-3)

    (logits.square().mean() + expected.square().mean()).backward()
    moe, mlp = ours.layers["0"].moe, theirs.model.layers[0].mlp
    experts = moe.routed_experts.inner_experts
    gate_up = torch.cat([experts.w1_EFD.grad, experts.w3_EFD.grad], dim=1)
    torch.testing.assert_close(gate_up, mlp.experts.gate_up_proj.grad)
    torch.testing.assert_close(experts.w2_EDF.grad, mlp.experts.down_proj.grad)
    torch.testing.assert_close(moe.router.gate.weight.grad, mlp.gate.weight.grad)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_rank_whose_experts_get_no_tokens_has_zero_gradients(folder, dtype):
    experts = titan_model(folder).layers["0"].moe.routed_experts.inner_experts.to(dtype)
    output = experts.requires_grad_()(torch.empty(0, 48, dtype=dtype), torch.zeros(12).long())
    output.backward(torch.empty_like(output))
    assert not any(p.grad.any() for p in experts.parameters())


def test_gradients_repeat_bitwise_with_several_threads(folder):
    moe, x = titan_model(folder).layers["0"].moe, torch.randn(1, 2000, 48, requires_grad=True)
    threads = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        first, *others = (torch.autograd.grad(moe(x).square().sum(), x)[0] for _ in range(5))
    finally:
        torch.set_num_threads(threads)
    assert all(torch.equal(first, other) for other in others)


def test_the_export_is_exact_when_a_layer_exceeds_the_buffer(folder, tmp_path, monkeypatch):
    monkeypatch.setattr(export_dcp, "BUFFER_BYTES", 50_000)
    dcp.save(titan_model(folder).state_dict(), checkpoint_id=tmp_path / "dcp", no_dist=True)
    weights = export_dcp.checkpoint_weights(tmp_path / "dcp", read_architecture(folder))
    write_export(out := tmp_path / "out", weights, metadata=folder, dtype="bfloat16", record={})
    assert checkpoint_manifest(out).model_digest == checkpoint_manifest(folder).model_digest


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"mlp_only_layers": [0]}, "mlp_only_layers"),
        ({"decoder_sparse_step": 2}, "decoder_sparse_step"),
        ({"tie_word_embeddings": True}, "tie_word_embeddings"),
        ({"use_sliding_window": True}, "use_sliding_window"),
        ({"moe_intermediate_size": 30}, "a multiple of 8"),
        ({"num_experts": None}, "lacks 'num_experts'"),
        ({"num_local_experts": 8}, "num_local_experts is 8"),
        ({"num_experts_per_tok": 13}, "there are 12 experts"),
        ({"norm_topk_prob": "false"}, "norm_topk_prob"),
        ({"num_experts": 8}, "mlp.gate.weight has shape [12, 48]"),
        ({"model_type": "mixtral"}, "qwen3_moe"),
    ],
)
def test_a_config_that_engines_would_misread_is_refused(folder, tmp_path, fields, named):
    edit_config(copy := shutil.copytree(folder, tmp_path / "copy"), fields)
    (problem,) = problems(copy)
    assert named in problem


@pytest.mark.parametrize(
    ("key", "named"),
    [
        (f"{DEGREE}=8", "must divide the model's 12 experts"),
        ("--parallelism.tensor_parallel_degree=8", "an expert's width of 32"),
        ("--fault_tolerance.ranks_per_group=16", "exceeds the model's 12 experts"),
        ("--compile.enable", "compiles experts only in bfloat16"),
    ],
)
def test_settings_must_suit_the_experts(folder, key, named):
    (problem,) = problems(folder, key)
    assert named in problem


def test_expert_parallelism_needs_experts_and_ranks(folder, tmp_path):
    assert "has no experts" in problems(make_tiny_model(tmp_path / "dense", 0), f"{DEGREE}=2")[0]
    for degree, named in ((2, "ranks_per_group = 1"), (0, "positive")):
        job = resolve([f"--model.hf_assets_path={folder}", f"{DEGREE}={degree}"])
        (problem,) = said_by(expert_parallelism, job)
        assert named in problem


def test_engines_keep_the_layout_of_the_files_or_get_a_witness_proof(folder, tmp_path):
    assert layout_arguments(folder) == ["--moe-runner-backend=triton"]
    assert layout_arguments(make_tiny_model(tmp_path / "dense", 0)) == []
    chosen = ("--moe-runner-backend", "flashinfer_trtllm")
    assert EngineLayout("bfloat16", 1, on_cpu=False, arguments=chosen).plain is None
