"""Qwen3.5's kernels for SGLang on a CPU, in plain torch. sglang_cpu_families.py installs them.

Prefill and decoding share one recurrence, a token at a time, so they round alike.
Dimension key: T tokens, R requests, C channels, W taps, N heads, K key size, V value size.
"""

from __future__ import annotations

import importlib
import os
from typing import Any

import torch
import torch.nn.functional as F

if __package__:
    from torchtitan_rl_ft.models.platform.patching import patch
else:  # run by path, by an interpreter that may lack this package
    from patching import patch  # type: ignore[import-not-found]


ARGUMENTS = (
    "--disable-radix-cache",  # it needs snapshots of the recurrent state
    "--max-mamba-cache-size=64",  # running requests; by default their states fill the memory
)

# SGLang looks these up when it is imported. The code that would call them is replaced.
_UNUSED = (
    "fused_gdn_gating_cpu",
    "fused_sigmoid_gating_delta_rule_update_cpu",
    "fused_qk_gemma_rmsnorm_cpu",
    "fused_qk_gemma_rmsnorm_with_gate_cpu",
    "fused_qkvzba_split_reshape_cat_contiguous_cpu",
    "fused_sigmoid_mul_cpu",
)
# It also imports kernels of other linear attentions, which `sgl_kernel` lacks and Qwen never calls.
_OTHER_MODELS = ("mamba_chunk_scan_combined_cpu", "selective_state_update_cpu", "chunk_kda_cpu")


def declare_operators() -> None:
    """Let SGLang import Qwen3.5, which the processor of Qwen's other vision models also does."""
    mamba = importlib.import_module("sgl_kernel.mamba")
    for name in _OTHER_MODELS:
        vars(mamba).setdefault(name, None)
    for name in _UNUSED:
        setattr(torch.ops.sgl_kernel, name, None)


def install() -> None:
    os.environ["SGLANG_MAMBA_CONV_DTYPE"] = "float32"  # otherwise bfloat16, whatever --dtype says
    from sglang.srt.layers.attention.linear.gdn_backend import GDNAttnBackend
    from sglang.srt.mem_cache import prefill_plan
    from sglang.srt.models import qwen2_moe, qwen3_5

    attention = qwen3_5.Qwen3_5AttentionDecoderLayer
    patch(GDNAttnBackend, "forward_decode", _linear_attention)
    patch(GDNAttnBackend, "forward_extend", _linear_attention)
    patch(qwen3_5, "_GDN_FUSED_QKVZBA_RATIOS", ())
    patch(qwen3_5, "fused_sigmoid_mul", _gated_output)
    patch(qwen3_5.RMSNormGated, "forward", _gated_norm)
    patch(attention, "forward_prepare_fused_gate", attention.forward_prepare_native)
    patch(attention, "_apply_qk_norm", _head_norms)
    patch(qwen2_moe, "fused_gate_sigmoid_mul_add", _add_shared_expert)
    # SGLang cuts a prefill only at multiples of 64 tokens, the chunks of its own kernel. The
    # recurrence here gives the same result for any cut.
    patch(prefill_plan, "_cut_grid", lambda tree_cache: (1, prefill_plan.GridPolicy.PREFERRED))


def _linear_attention(
    self: Any, layer: Any, forward_batch: Any, mixed_qkv: Any, a: Any, b: Any, **_: Any
) -> torch.Tensor:
    """A causal convolution, then the gated delta rule (arXiv 2412.06464). Updates both states."""
    cache = self.state_layer_cache(layer.layer_id)
    recent, states = cache.conv[0], cache.temporal
    slots_R = self.forward_metadata.mamba_cache_indices.long()
    starts = self.forward_metadata.query_start_loc.long()
    if not forward_batch.forward_mode.is_decode():
        fresh = slots_R[forward_batch.extend_prefix_lens == 0]
        recent[fresh], states[fresh] = 0, 0
    # In float32, torch rounds these functions differently at the end of a tensor.
    rate_TN = layer.A_log.double().exp() * F.softplus(a.double() + layer.dt_bias)
    decay_TN, beta_TN = (-rate_TN).exp().float(), b.double().sigmoid().float()
    output_TNV = mixed_qkv.new_empty(len(mixed_qkv), layer.num_v_heads, layer.head_v_dim)
    for step in range(int(starts.diff().max())):
        running = starts.diff() > step
        slots, rows = slots_R[running], starts[:-1][running] + step
        taps_RCW = torch.cat((recent[slots], mixed_qkv[rows, :, None]), dim=-1)
        recent[slots] = taps_RCW[..., 1:]
        mixed_RC = F.silu((taps_RCW * layer.conv_weights).sum(-1).double()).float()
        q, k, v = mixed_RC.split([layer.q_dim, layer.k_dim, layer.v_dim], dim=-1)
        q_RN1K, k_RN1K = _unit_heads(q, layer), _unit_heads(k, layer)
        state_RNVK = states[slots] * decay_TN[rows, :, None, None]
        error_RNV = v.view(state_RNVK.shape[:3]) - (state_RNVK * k_RN1K).sum(-1)
        state_RNVK += (error_RNV * beta_TN[rows, :, None])[..., None] * k_RN1K
        states[slots] = state_RNVK.to(states.dtype)
        read_RNV = (state_RNVK * q_RN1K).sum(-1) * layer.head_k_dim**-0.5
        output_TNV[rows] = read_RNV.to(output_TNV.dtype)
    return output_TNV[None]


def _unit_heads(x: torch.Tensor, layer: Any) -> torch.Tensor:
    x = x.view(len(x), layer.num_k_heads, 1, layer.head_k_dim)
    x = x * torch.rsqrt(x.square().sum(-1, keepdim=True) + 1e-6)
    return x.repeat_interleave(layer.num_v_heads // layer.num_k_heads, dim=1)


def _gated_norm(self: Any, x: torch.Tensor, z: torch.Tensor) -> torch.Tensor:
    return F.rms_norm(x, x.shape[-1:], self.weight, self.eps) * F.silu(z.double()).to(x.dtype)


def _gated_output(x: torch.Tensor, gate: torch.Tensor, inplace: bool = True) -> torch.Tensor:
    return x * gate.double().sigmoid().to(x.dtype).reshape(x.shape)


def _add_shared_expert(
    x: torch.Tensor, gate_weight: torch.Tensor, shared: torch.Tensor, routed: torch.Tensor
) -> None:
    gate = (x.double() * gate_weight).sum(-1, keepdim=True).sigmoid()
    routed.add_(shared * gate.to(shared.dtype))


def _head_norms(self: Any, q: torch.Tensor, k: torch.Tensor) -> list[torch.Tensor]:
    pairs = ((self.q_norm, q), (self.k_norm, k))
    return [norm(x.reshape(-1, self.head_dim)).view(x.shape) for norm, x in pairs]
