"""Float32 products stay float32, whichever library multiplies."""

import pytest
import torch
from torch.overrides import TorchFunctionMode

from torchtitan_rl_ft.models.platform import cpu_products

MATMUL = torch.backends.mkldnn.matmul
ZEN_4 = {"cpu_name": "AMD EPYC", "avx512_bf16": True}


@pytest.fixture(autouse=True)
def default_library():
    backends = MATMUL, torch.backends.cuda.matmul
    overall, before = torch.get_float32_matmul_precision(), [b.fp32_precision for b in backends]
    torch.set_float32_matmul_precision("highest")
    MATMUL.fp32_precision = "none"
    yield
    torch.set_float32_matmul_precision(overall)
    for backend, precision in zip(backends, before, strict=True):
        backend.fp32_precision = precision


class Products(TorchFunctionMode):
    """A processor on which oneDNN would round to `dtype`."""

    def __init__(self, dtype):
        super().__init__()
        self.dtype = dtype

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function.__name__ == "matmul" and MATMUL.fp32_precision == "bf16":
            return function(*(x.to(self.dtype).double() for x in args)).float()
        return function(*args, **kwargs or {})


def test_this_processor_keeps_the_precision_of_float32():
    cpu_products.use_fastest()
    a, b = torch.randn(2, 576, 576, generator=torch.Generator().manual_seed(0))
    assert (a @ b - a.double() @ b.double()).abs().max() < 1e-3  # bfloat16 gives 0.3


@pytest.mark.parametrize(
    ("cpu", "rounds_to", "onednn"),
    [
        (ZEN_4, torch.float32, True),
        (ZEN_4, torch.bfloat16, False),
        (ZEN_4 | {"amx_tile": True}, torch.float32, False),
        (ZEN_4 | {"avx512_bf16": False}, torch.float32, False),
        (ZEN_4 | {"cpu_name": "Intel Xeon"}, torch.float32, False),
        ({"cpu_name": "Neoverse V2"}, torch.bfloat16, False),
    ],
)
def test_onednn_multiplies_only_where_it_is_faster_and_exact(monkeypatch, cpu, rounds_to, onednn):
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: cpu)
    with Products(rounds_to):
        assert cpu_products.use_fastest() == onednn
    assert MATMUL.fp32_precision == ("bf16" if onednn else "none")
    # A user's loss may ask, and torch raises if its settings disagree.
    assert torch.get_float32_matmul_precision() == ("medium" if onednn else "highest")
    assert torch.backends.cuda.matmul.allow_tf32 == onednn
