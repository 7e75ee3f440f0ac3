"""Logits keep float32's precision when the weights and hidden states are bfloat16."""

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode

from torchtitan_rl_ft.models.float32_head import Float32Head, _product
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model
from torchtitan_rl_ft.trainer.model_spec import build_model_spec


def test_logits_are_not_rounded_and_gradients_are_those_of_a_linear_layer():
    torch.manual_seed(0)
    head = Float32Head.Config(in_features=64, out_features=300).build().bfloat16()
    hidden = (16 * torch.randn(2, 5, 64)).bfloat16().requires_grad_()
    exact = [t.detach().double().requires_grad_() for t in (hidden, head.weight)]
    logits, expected = head(hidden), exact[0] @ exact[1].T
    assert logits.dtype == torch.float32 and logits._base is None
    assert (logits - expected).abs().max() < 1e-4
    assert (expected.bfloat16() - expected).abs().max() > 0.03
    for found in (logits, expected):
        found.log_softmax(-1)[..., 0].sum().backward()
    for found, wanted in zip((hidden, head.weight), exact, strict=True):
        assert (found.grad - wanted.grad).norm() < 1e-2 * wanted.grad.norm()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_on_cuda_no_operand_is_cast(dtype):
    calls = []

    class Recorder(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            calls.append(func)
            return func(*args, **kwargs or {})

    with FakeTensorMode():
        a, b = (torch.empty(s, dtype=torch.bfloat16, device="cuda") for s in ((5, 8), (8, 3)))
        with Recorder():
            found = _product(a, b, dtype)
    assert (found.dtype, found.shape) == (dtype, (5, 3))
    assert [c.overloadpacket for c in calls if c.namespace == "aten"] == [torch.ops.aten.mm]


@pytest.mark.parametrize("tied", [False, True])
def test_a_model_in_bfloat16_has_float32_logits(tmp_path, tied):
    path = make_tiny_model(tmp_path / "model", 0, TinySpec(tie_word_embeddings=tied))
    model = build_model_spec("qwen3", "tiny", str(path)).model.build()
    model.init_states()
    logits = model.bfloat16()(torch.tensor([[1, 2, 3]]))
    assert logits.dtype == torch.float32 and (logits != logits.bfloat16()).any()
    assert (model.lm_head.weight is model.tok_embeddings.weight) == tied
