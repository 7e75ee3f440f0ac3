"""On micro-batches, the wrapped families compute what transformers computes on single samples."""

import pytest
import torch
from family_gradients import BATCH, BRANCHES, ROW, SAMPLES, gradients, wrapped_model
from torch.nn.attention.flex_attention import create_block_mask
from torchtitan.distributed.activation_checkpoint import FullAC, SelectiveAC
from torchtitan.models.common.attention import FlexAttention
from transformers import AutoConfig
from wrapped_models import CONFIGS, make_wrapped, released_class

from torchtitan_rl_ft.models.architecture import is_stored_buffer
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.families.wrapped import WRAPPED
from torchtitan_rl_ft.models.packed_layers import Paths
from torchtitan_rl_ft.models.platform.packed_attention import packed_mask
from torchtitan_rl_ft.models.wrapper import WrappedAdapter
from torchtitan_rl_ft.trainer.losses.logprobs import packed_logprobs
from torchtitan_rl_ft.trainer.losses.packing import pack
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.recorder import Recorder

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled"),
]


@pytest.mark.parametrize("variant", CONFIGS)
def test_log_probs_and_gradients_equal_transformers(tmp_path, variant):
    folder = make_wrapped(tmp_path / "model", variant)
    model, theirs = wrapped_model(folder), released_class(folder)
    logits, targets = [], []
    for prompt, answer, *_ in (SAMPLES[i] for i in ROW.samples):
        logits.append(theirs(torch.tensor([prompt + answer])).logits[0, len(prompt) - 1 : -1])
        targets += answer
    expected = torch.cat(logits).log_softmax(-1)[range(len(targets)), targets]
    found = packed_logprobs(model, ROW, ROW.labels_BAC, Recorder())
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)

    PolicyLoss(PolicyLoss.Config())(torch.cat(logits)[None], ROW.labels_BAC, None)[0].backward()
    wanted = [(name, p.grad) for name, p in theirs.named_parameters() if p.grad is not None]
    for ours, (name, gradient) in zip(gradients(model), wanted, strict=True):
        assert (ours - gradient).norm() < 1e-3 * gradient.norm(), name

    arch, state = read_architecture(folder), model.state_dict()
    stored = WrappedAdapter(model.config, None).to_hf(state)
    assert arch.tensor_shapes() == {name: list(t.shape) for name, t in stored.items()}
    assert state.keys() - arch.trainer_names().values() <= {"lm_head.weight"}
    for name, _ in model.named_buffers():
        assert (name in state) == is_stored_buffer(name), "list it in STORED_BUFFERS"


@pytest.mark.parametrize("family", WRAPPED)
def test_each_family_is_tested_and_has_the_defaults_of_transformers(family):
    assert CONFIGS[family]["model_type"] == family
    config, defaults = AutoConfig.for_model(family).get_text_config(), WRAPPED[family].defaults
    assert defaults == {name: config.to_dict()[name] for name in defaults}


@pytest.mark.parametrize("checkpointing", [FullAC, SelectiveAC])
@pytest.mark.parametrize("variant", ["qwen3_5_text", "gemma3_text", "gemma4-moe", "glm4_moe"])
def test_recomputation_changes_no_gradient(tmp_path, variant, checkpointing):
    folder, roomy = make_wrapped(tmp_path / "model", variant), pack(BATCH, BRANCHES, 512)
    paths = [Paths(row.ends_S, row.n_tokens, row.ends_S.device) for row in (ROW, roomy)]
    assert [each.recomputes for each in paths] == [True, False]
    expected = gradients(wrapped_model(folder), roomy)
    found = gradients(wrapped_model(folder, checkpointing.Config()))
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)


def test_latent_attention_applies_rms_norm_eps_as_sglang_does(tmp_path):
    folder = make_wrapped(tmp_path / "model", "glm4_moe_lite", rms_norm_eps=0.5)
    norms = [m for m in wrapped_model(folder).modules() if hasattr(m, "variance_epsilon")]
    assert [norm.variance_epsilon for norm in norms] == [0.5] * (3 * 4 + 1)


@pytest.mark.parametrize("variant", ["qwen3_5_text", "deepseek_v3", "gemma4-moe"])
def test_a_row_of_padding_gives_every_parameter_a_zero_gradient(tmp_path, variant):
    """Otherwise the ranks of FSDP would reduce different tensors."""
    model = wrapped_model(make_wrapped(tmp_path / "model", variant))
    assert not any(gradient.any() for gradient in gradients(model, pack(BATCH, [], 16)))


@pytest.mark.parametrize("window", [1, 5, 40, 300])
@pytest.mark.parametrize("block", [8, (16, 4), 24])
def test_the_blocks_of_a_sliding_window_cover_its_mask(window, block):
    config = FlexAttention.Config(block_size=block)
    found = packed_mask(config, ROW.ends_S, ROW.positions_BS[0], window)
    exact = create_block_mask(found.mask_mod, 1, 1, 256, 256, "cpu", block)
    assert (found.to_dense() >= exact.to_dense()).all()
    skips = found.to_dense().sum() < packed_mask(config, ROW.ends_S).to_dense().sum()
    assert skips == (window < 256)
    assert torch.equal(found.full_kv_num_blocks, exact.full_kv_num_blocks)
    assert torch.equal(found.full_kv_indices, exact.full_kv_indices)


@pytest.mark.filterwarnings("ignore:flex_attention called without")
def test_flex_attention_gives_the_same_log_probs(tmp_path, monkeypatch):
    uncompiled = torch.nn.attention.flex_attention.flex_attention
    monkeypatch.setattr(FlexAttention, "_compiled_flex_attn", uncompiled)
    folder = make_wrapped(tmp_path / "model", "gemma3_text")
    models = (wrapped_model(folder, flex=flex) for flex in (True, False))
    torch.testing.assert_close(
        *(packed_logprobs(m, ROW, ROW.labels_BAC, Recorder()) for m in models)
    )
