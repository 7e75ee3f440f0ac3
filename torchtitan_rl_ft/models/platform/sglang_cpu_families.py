"""What single model families need from SGLang on a CPU. sglang_cpu.py installs it.

Like the kernels of sglang_cpu_kernels.py, the replacements round a token alike in every batch.
"""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import torch

if __package__:
    from torchtitan_rl_ft.models.platform import (
        sglang_cpu_kernels,
        sglang_cpu_qwen3_5,
        sglang_gemma4,
    )
    from torchtitan_rl_ft.models.platform.patching import patch
else:  # run by path, by an interpreter that may lack this package
    import sglang_cpu_kernels  # type: ignore[import-not-found]
    import sglang_cpu_qwen3_5  # type: ignore[import-not-found]
    import sglang_gemma4  # type: ignore[import-not-found]
    from patching import patch  # type: ignore[import-not-found]

# SGLang looks these up when it imports Gemma 4. `_gemma4` selects the code without them.
_UNUSED_BY_GEMMA4 = (
    "gemma_qkv_rmsnorm_cpu",
    "gemma_rmsnorm_residual_scalar_cpu",
    "gemma_dual_rmsnorm_residual_scalar_cpu",
    "gemma4_fused_routing_cpu",
    "gemma_routing_post_topk_cpu",
)


def prepare_imports() -> None:
    """Precedes the import of any model."""
    sglang_cpu_qwen3_5.declare_operators()
    for name in _UNUSED_BY_GEMMA4:
        setattr(torch.ops.sgl_kernel, name, None)


def adapt(architecture: str) -> Sequence[str]:
    """Adapt SGLang to this entry of `architectures`. Returns the further arguments it needs."""
    if architecture.startswith(("Qwen3_5For", "Qwen3_5MoeFor")):
        sglang_cpu_qwen3_5.install()
        return sglang_cpu_qwen3_5.ARGUMENTS
    if architecture.startswith(sglang_gemma4.ARCHITECTURE_PREFIX):
        _gemma4()
    elif architecture == "Glm4MoeForCausalLM":
        _biased_router("glm4_moe")
    elif architecture == "Glm4MoeLiteForCausalLM":
        _biased_router("glm4_moe_lite")
        _latent_attention()
    elif architecture == "DeepseekV3ForCausalLM":
        _biased_router("deepseek_v2")
        _latent_attention()
    return ()


def _biased_router(module: str) -> None:
    """The router of SGLang's model `module` is no linear layer, and scores with a sigmoid."""
    from sglang.srt.layers.moe import topk

    choose = topk.biased_grouped_topk

    def in_float64(*, gating_output: torch.Tensor, **options: Any) -> Any:
        # In float32, torch rounds a sigmoid differently at the end of a tensor.
        return choose(gating_output=gating_output.double(), **options)

    patch(topk, "biased_grouped_topk", in_float64)
    patch(importlib.import_module(f"sglang.srt.models.{module}"), "F", sglang_cpu_kernels.FUNCTIONS)


def _latent_attention() -> None:
    from sglang.srt.layers.rotary_embedding import factory
    from sglang.srt.models.deepseek_common.attention_forward_methods import forward_mla

    with_yarn = factory.get_rope_cpu

    def get_rope_cpu(*args: Any) -> Any:
        """SGLang's knows only YaRN. The general function lacks its last argument, the device."""
        scaling = args[5]
        return with_yarn(*args) if scaling else factory.get_rope(*args[:-1])

    def bmm(x_NTI: torch.Tensor, weight_NIO: torch.Tensor, out: Any = None) -> torch.Tensor:
        """For N heads and T tokens, from I to O features."""
        heads = zip(x_NTI, weight_NIO, strict=True)
        return torch.stack([sglang_cpu_kernels.linear(x, w.T) for x, w in heads], out=out)

    patch(factory, "get_rope_cpu", get_rope_cpu)
    patch(forward_mla, "torch", SimpleNamespace(**vars(torch) | {"bmm": bmm}))


def _gemma4() -> None:
    from sglang.srt.arg_groups import model_hook
    from sglang.srt.layers.layernorm import Gemma4RMSNorm
    from sglang.srt.models import gemma4_causal

    def norm(self: Any, x: torch.Tensor) -> torch.Tensor:
        """As on a GPU, even a norm without a scale applies its weight. A router relies on that."""
        return (self._norm(x.float()) * (self.weight.float() + self.scale_shift)).type_as(x)

    patch(Gemma4RMSNorm, "forward_native", norm)
    patch(gemma4_causal, "_is_cpu", False)  # it would call fused kernels that PyPI lacks
    # For this model, the hook only compares them with a list that lacks `torch_native`.
    patch(model_hook, "attention_backends_of", lambda _: ("intel_amx", "intel_amx"))
