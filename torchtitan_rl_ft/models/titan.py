"""The TorchTitan model of an architecture, and its tensor names in Hugging Face format.

Every family is built from TorchTitan's Qwen3 decoder. Its rotary embedding pairs dimensions as
transformers does, so converting weights only renames them. TorchTitan's Llama permutes the query
and key weights instead, which fails when FSDP shards them in the middle of a head.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, override

import torch
import torch.nn.functional as F
from torchtitan.models.common import Embedding, Linear, TransformerBlock
from torchtitan.models.common.attention import QKVLinear
from torchtitan.models.common.config_utils import make_ffn_config, make_gqa_config
from torchtitan.models.common.nn_modules import RMSNorm
from torchtitan.models.qwen3 import _EMBEDDING_SKIP_INIT, _LINEAR_INIT, _NORM_INIT
from torchtitan.models.qwen3.model import Qwen3Model, Qwen3TransformerBlock
from torchtitan.models.qwen3.state_dict_adapter import Qwen3StateDictAdapter

from torchtitan_rl_ft.models.architecture import Architecture, expert_index
from torchtitan_rl_ft.models.families.wrapped import WrappedArchitecture
from torchtitan_rl_ft.models.float32_head import Float32Head
from torchtitan_rl_ft.models.platform import torchtitan_cpu
from torchtitan_rl_ft.models.titan_moe import local_experts, moe_config, stacked_names
from torchtitan_rl_ft.models.titan_rope import rope_config

_ZEROS: dict[str, Any] = {"weight": torch.nn.init.zeros_, "bias": torch.nn.init.zeros_}


def model_config(arch: Architecture, *, random_init: bool = True) -> Qwen3Model.Config:
    """Without `random_init` the matrices start as zeros, which is faster."""
    init = _LINEAR_INIT if random_init else _ZEROS
    return Qwen3Model.Config(
        vocab_size=arch.vocab_size,
        dim=arch.dim,
        norm=_norm(arch, arch.dim),
        enable_weight_tying=arch.tied_embeddings,
        tok_embeddings=Embedding.Config(
            num_embeddings=arch.vocab_size,
            embedding_dim=arch.dim,
            param_init=_EMBEDDING_SKIP_INIT if arch.tied_embeddings else init,
        ),
        lm_head=Float32Head.Config(
            in_features=arch.dim, out_features=arch.vocab_size, param_init=init
        ),
        layers=[_layer(arch, init) for _ in range(arch.layers)],
    )


def _layer(arch: Architecture, init: dict[str, Any]) -> TransformerBlock.Config:
    attention = make_gqa_config(
        dim=arch.dim,
        n_heads=arch.heads,
        n_kv_heads=arch.kv_heads,
        head_dim=arch.head_dim,
        wqkv_param_init=init,
        wo_param_init=init,
        inner_attention=torchtitan_cpu.attention_config(),
        # Fused QKV deadlocks the first sync of a sharded replica group.
        fuse_qkv=False,
        rope=rope_config(arch),
        qk_norm=_norm(arch, arch.head_dim) if arch.qk_norm else None,
    )
    assert isinstance(attention.qkv_linear, QKVLinear.Config)
    attention.qkv_linear.wq.bias = attention.qkv_linear.wkv.bias = arch.qkv_bias
    if arch.output_bias:
        attention.wo = BiasedRowwiseLinear.Config(
            in_features=attention.wo.in_features, out_features=arch.dim, bias=True, param_init=init
        )
    dense = make_ffn_config(
        dim=arch.dim, hidden_dim=arch.hidden_dim, w1_param_init=init, w2w3_param_init=init
    )
    return Qwen3TransformerBlock.Config(
        attention_norm=_norm(arch, arch.dim),
        ffn_norm=_norm(arch, arch.dim),
        attention=attention,
        feed_forward=None if arch.experts else dense,
        moe=moe_config(arch, init) if arch.experts else None,
    )


def _norm(arch: Architecture, size: int) -> RMSNorm.Config:
    return RMSNorm.Config(normalized_shape=size, eps=arch.norm_eps, param_init=_NORM_INIT)


class BiasedRowwiseLinear(Linear):
    """Adds only its share of the bias, because tensor parallelism sums the ranks' outputs.

    A DTensor has the whole weight's shape, and divides the bias itself. TorchTitan's
    `ScaledBiasRowwiseLinear` would need another sharding than Qwen3's for those back ends.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(Linear.Config):
        pass

    @override
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return F.linear(input, self.weight, self.bias * (self.weight.shape[1] / self.in_features))


class DecoderAdapter(Qwen3StateDictAdapter):
    """TorchTitan's adapter plus the attention biases, which it would drop silently."""

    def __init__(self, model_config: Any, hf_assets_path: str | None) -> None:
        # Given a path, the base class parses shard numbers that only its own HF saver needs.
        super().__init__(model_config, None)
        self.hf_assets_path = hf_assets_path
        for theirs, ours in list(self.from_hf_map.items()):
            if ours and ".self_attn." in theirs and theirs.endswith("_proj.weight"):
                self.from_hf_map[theirs.replace("weight", "bias")] = ours.replace("weight", "bias")
        self._stacked = stacked_names(len(model_config.layers))

    @override
    def to_hf(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Of the experts, a rank gets only its own, as views of the stacked tensors."""
        tensors = super().to_hf({k: v for k, v in state_dict.items() if k not in self._stacked})
        for key, name in self._stacked.items():
            if key in state_dict:
                tensors |= {name.format(i): view for i, view in local_experts(state_dict[key])}
        return tensors

    @override
    def from_hf(self, hf_state_dict: dict[str, Any]) -> dict[str, Any]:
        """Leaves out the experts: loading into the result of `to_hf` has set them already, and
        stacking them again would double their memory."""
        return super().from_hf({k: v for k, v in hf_state_dict.items() if expert_index(k) is None})


def titan_names(arch: Architecture) -> dict[str, str]:
    """Hugging Face name -> TorchTitan name, for every parameter. An expert is the entry
    `expert_index(name)` of its TorchTitan tensor."""
    if isinstance(arch, WrappedArchitecture):
        return arch.trainer_names()
    adapter = DecoderAdapter(model_config(arch), None)
    keys = adapter.from_hf(dict.fromkeys(arch.tensor_shapes()))
    names = adapter.to_hf({key: key for key in keys})
    if arch.experts:
        for key, name in stacked_names(arch.layers).items():
            names |= {name.format(i): key for i in range(arch.experts.count)}
    return names
