"""transformers' text model of a family, as a TorchTitan decoder that FSDP can shard.

transformers takes seconds to import, so that happens only when a model is built.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Self, override

import torch
from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.distributed.compile import apply_compile
from torchtitan.distributed.fsdp import apply_fsdp_to_decoder
from torchtitan.distributed.spmd_types import spmd
from torchtitan.protocols import BaseModel
from torchtitan.protocols.state_dict_adapter import StateDictAdapter

from torchtitan_rl_ft.models.architecture import EMBEDDING, HEAD, expert_index, is_stored_buffer
from torchtitan_rl_ft.models.families.family import SOFT_CAP, WrappedArchitecture
from torchtitan_rl_ft.models.float32_head import Float32Head, SoftCappedHead
from torchtitan_rl_ft.models.headers import tensor_names
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.packed_layers import Packing, Paths, attention, follow_paths
from torchtitan_rl_ft.models.platform import delta_rule, torchtitan_cpu
from torchtitan_rl_ft.models.platform.copies import to_device
from torchtitan_rl_ft.models.platform.packed_attention import packed_mask
from torchtitan_rl_ft.models.platform.patching import patch
from torchtitan_rl_ft.models.titan_moe import local_experts
from torchtitan_rl_ft.models.transformers_side import text_model
from torchtitan_rl_ft.models.wrapper_experts import dispatch_experts, expert_matrix, spread_experts

ATTENTION = "torchtitan_rl_ft"


class Attention(NamedTuple):
    n_heads: int
    head_dim: int
    inner_attention: Any


class WrappedDecoder(BaseModel):
    """Parameters have the names of transformers' text-only class."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseModel.Config):
        architecture: WrappedArchitecture
        inner_attention: Any

        # What the trainer reads from the config of any TorchTitan decoder.
        dim = property(lambda self: self.architecture.dim)
        vocab_size = property(lambda self: self.architecture.vocab_size)
        layers = property(lambda self: [self.first_attention] * self.architecture.attention_layers)

        @property
        def first_attention(self) -> Attention:
            arch = self.architecture
            return Attention(arch.heads, arch.head_dim, self.inner_attention)

        @override
        def to_dict(self) -> dict[str, Any]:
            return self.architecture.text

        @override
        def update_from_config(self, *, config: Any, **kwargs: Any) -> None:
            """Nothing depends on the job. `check_model` has refused what is not supported."""

        @override
        def get_nparams_and_flops(self, model: Any, seq_len: int) -> tuple[int, int]:
            arch, parameters = self.architecture, sum(p.numel() for p in model.parameters())
            looked_up = 0 if arch.tied_embeddings else arch.vocab_size * arch.dim
            idle = 0
            experts = arch.experts
            if experts:
                unused = (arch.layers - experts.dense_layers) * (experts.count - experts.active)
                idle = unused * 3 * arch.dim * arch.hidden_dim
            per_pair = 12 * arch.attention_layers * arch.heads * arch.head_dim
            return parameters, 6 * (parameters - looked_up - idle) + per_pair * seq_len

    _skip_lm_head = False

    # What TorchTitan's FSDP reads from a decoder.
    tok_embeddings = property(lambda self: self.model.embed_tokens)
    norm = property(lambda self: self.model.norm)
    layers = property(lambda self: dict(self.model.layers.named_children()))

    def __init__(self, config: Config) -> None:
        """Raises ModelConfigError."""
        super().__init__()
        self.config, arch = config, config.architecture
        self.enable_weight_tying = arch.tied_embeddings
        self.model = _text_model(arch)
        self.lm_head = _head(arch)
        self.inner_attention = config.inner_attention.build()
        self._constants = buffer_values(self.model)
        self._recurrent = [x.linear_attn for x in self.model.layers if hasattr(x, "linear_attn")]
        for module in self._recurrent:
            follow_paths(module)
        if arch.experts:
            for layer in self.model.layers:
                dispatch_experts(layer, arch.experts)
        self._tie()
        self.eval()

    def _tie(self) -> None:
        if self.enable_weight_tying:
            self.model.embed_tokens.weight = self.lm_head.weight

    @override
    def train(self, mode: bool = True) -> Self:
        """Dropout stays off, because the trainer must reproduce the engines' log-probs."""
        return super().train(False)

    @override
    def verify_module_protocol(self) -> None:
        """transformers' modules do not follow it. `init_states` covers them."""

    @torch.no_grad()
    @override
    def init_states(self, *, buffer_device: torch.device | None = None) -> None:
        """The parameters are zero, and stored buffers have defaults, until they are loaded."""
        self._tie()
        for parameter in (*self.model.parameters(), self.lm_head.weight):
            parameter.zero_()
        for module, name, value in self._constants:
            setattr(module, name, value.to(buffer_device or self.lm_head.weight.device, copy=True))

    def packing(self, ends_S: torch.Tensor, positions_S: torch.Tensor, tokens: int) -> Packing:
        """The `attention_masks` of a micro-batch that has padding after so many `tokens`.
        `ends_S` is on the host, and `positions_S` on the model's device."""
        device = positions_S.device
        paths = Paths(ends_S, tokens, device) if self._recurrent else None
        ends_S = to_device(ends_S, device)
        masks = {
            window: packed_mask(self.config.inner_attention, ends_S, positions_S, window)
            for window in (None, self.config.architecture.text.get("sliding_window"))
        }
        return Packing(self.inner_attention, masks, paths)

    @override
    def forward(
        self,
        tokens: torch.Tensor,
        *,
        positions: torch.Tensor,
        attention_masks: Packing,
        features: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """`features` has a vector for each negative token, and zeros for the others. It starts with
        the token's embedding. Further parts of that width are added after the first layers."""
        inputs: dict[str, Any] = {"input_ids": tokens}
        if features is not None:
            text = self.tok_embeddings(tokens.clamp(min=0))
            embeddings, *deeper = features.to(text.dtype).split(text.shape[-1], dim=-1)
            inputs = {"inputs_embeds": embeddings.where(tokens[..., None] < 0, text)}
            if deeper:
                inputs["deepstack_visual_embeds"] = deeper
        if hasattr(self.model.rotary_emb, "mrope_section"):  # else images would recompile layers
            positions = positions.expand(3, -1, -1)
        output = self.model(
            **inputs, position_ids=positions, use_cache=False, packing=attention_masks
        )
        return output[0] if self._skip_lm_head else self.lm_head(output[0])


def wrapped_config(arch: WrappedArchitecture) -> WrappedDecoder.Config:
    inner = torchtitan_cpu.attention_config()
    return WrappedDecoder.Config(architecture=arch, inner_attention=inner)


def _text_model(arch: WrappedArchitecture) -> Any:
    from huggingface_hub.errors import StrictDataclassError
    from transformers import AttentionInterface

    AttentionInterface.register(ATTENTION, attention)
    family = arch.text["model_type"]
    if family.startswith("qwen3_5"):
        delta_rule.install(family.removesuffix("_text"))
    dtype = torch.get_default_dtype()
    try:
        model = text_model(arch.text, attn_implementation=ATTENTION, dtype=dtype)
    except (StrictDataclassError, AssertionError, KeyError, TypeError, ValueError) as e:
        problem = " ".join(str(e).split())
        raise ModelConfigError(f"transformers refuses config.json: {problem}") from e
    for name, module in model.named_modules():
        # In latent attention, transformers ignores rms_norm_eps. SGLang applies it.
        if name.endswith(("q_a_layernorm", "kv_a_layernorm")):
            patch(module, "variance_epsilon", model.config.rms_norm_eps)
    if family == "qwen3_vl_text":  # its own version selects the images' tokens, and waits for that
        patch(model, "_deepstack_process", lambda hidden, _, features: hidden + features)
    return model


def _head(arch: WrappedArchitecture) -> Float32Head:
    sizes: dict[str, Any] = {"in_features": arch.dim, "out_features": arch.vocab_size}
    cap = arch.text.get(SOFT_CAP)
    return (SoftCappedHead.Config(cap=cap, **sizes) if cap else Float32Head.Config(**sizes)).build()


def buffer_values(model: Any) -> list[tuple[torch.nn.Module, str, torch.Tensor]]:
    """The initial value of every buffer of a model on the meta device, which keeps no values.
    Rotary frequencies and the like are in no file."""
    found = []
    for module in model.modules():
        buffers = dict(module.named_buffers(recurse=False))
        if buffers:
            for name, buffer in buffers.items():
                dtype = torch.float32 if is_stored_buffer(f".{name}") else buffer.dtype
                setattr(module, name, torch.full_like(buffer, torch.nan, dtype=dtype, device="cpu"))
            with torch.device("cpu"):
                model._init_weights(module)
            for name, buffer in buffers.items():
                found.append((module, name, getattr(module, name)))
                setattr(module, name, buffer)
    return found


def parallelize_wrapped(
    model: Any,
    *,
    parallel_dims: Any,
    training: Any,
    parallelism: Any,
    compile_config: Any,
    ac_config: Any,
    dump_folder: str,
    skip_dp: bool = False,
) -> Any:
    """Expert parallelism, activation checkpointing, torch.compile, and FSDP or HSDP."""
    if parallel_dims.ep_enabled:
        spread_experts(model, parallel_dims.get_mesh("ep"))
        sparse = parallel_dims.spmd_sparse_mesh()
        if sparse is not None:
            # Experts enter this mesh. The first time fills a cache, which cannot be compiled.
            with spmd.set_current_mesh(sparse):
                pass
    if ac_config is not None:
        ac_config.build(dump_folder=dump_folder).apply(model.model)
    if compile_config.enable and "model" in compile_config.components:
        apply_compile(_regions(model), compile_config=compile_config, parallel_dims=parallel_dims)
    if not skip_dp:
        copies = ["dp_replicate"] if parallel_dims.dp_replicate_enabled else []
        shards = "dp_shard" if parallelism.spmd_backend == "spmd_types" else "fsdp"
        apply_fsdp_to_decoder(
            model,
            parallel_dims.get_mesh([*copies, shards]),
            param_dtype=TORCH_DTYPE_MAP[training.mixed_precision_param],
            reduce_dtype=TORCH_DTYPE_MAP[training.mixed_precision_reduce],
            pp_enabled=False,
            cpu_offload=training.enable_cpu_offload,
            reshard_after_forward_policy=parallelism.fsdp_reshard_after_forward,
            ep_degree=parallel_dims.ep,
            edp_mesh=parallel_dims.get_optional_mesh([*copies, "efsdp"]),
            enable_symm_mem=parallelism.enable_fsdp_symm_mem,
        )
    return model


def _regions(model: Any) -> torch.nn.Module:
    """A module whose `layers` are compiled in place, as one graph each.

    A recurrent layer loops over batches that differ in every micro-batch, around a kernel that
    cannot be traced. Only its MLP and norms are compiled.
    """
    regions = torch.nn.ModuleList()
    for layer in model.model.layers:
        if hasattr(layer, "linear_attn"):
            regions += [layer.input_layernorm, layer.post_attention_layernorm, layer.mlp]
            regions.append(layer.linear_attn.norm)
        else:
            regions.append(layer)
    # TorchTitan adapts the backend to the attention that it finds.
    return torch.nn.ModuleDict({"layers": regions, "attention": model.inner_attention})


def adapter_for(folder: str, adapter: Any) -> Any:
    """The adapter that reads the model of `adapter` from `folder`, whose experts may have another
    layout. Raises ModelConfigError."""
    if not isinstance(adapter, WrappedAdapter):
        return adapter
    config: Any = adapter.model_config
    experts = config.architecture.experts
    if not (experts and experts.may_be_separate):
        return adapter
    stored = set(map(config.architecture.released_name, tensor_names(Path(folder))))
    return WrappedAdapter(config, adapter.hf_assets_path, stored)


class WrappedAdapter(StateDictAdapter):
    """Renames the decoder's tensors. weights/carried.py reads the others."""

    def __init__(
        self, model_config: Any, hf_assets_path: str | None, stored: Collection[str] = ()
    ) -> None:
        super().__init__(model_config, None)  # see DecoderAdapter
        self.hf_assets_path = hf_assets_path
        self._names: dict[str, str] = {}
        self._stacked: dict[str, dict[int, list[str]]] = {}
        """For files with tensors for each expert: their names, by stack and expert."""
        for name, own in model_config.architecture.trainer_names(stored).items():
            expert = expert_index(name)
            if expert is None:
                self._names[name] = own
            else:
                self._stacked.setdefault(own, {}).setdefault(expert, []).append(name)
        self._tied = model_config.architecture.tied_embeddings

    @override
    def to_hf(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Of tensors for each expert, a rank gets only its own, as views of the stacks."""
        tensors = {hf: state_dict[own] for hf, own in self._names.items() if own in state_dict}
        for stack, names in self._stacked.items():
            for expert, entry in local_experts(state_dict[stack]) if stack in state_dict else ():
                tensors |= {name: expert_matrix(name, stack, entry) for name in names[expert]}
        return tensors

    @override
    def from_hf(self, hf_state_dict: dict[str, Any]) -> dict[str, Any]:
        """Leaves out those views, because loading into them has set the stacks already."""
        state = {self._names[n]: t for n, t in hf_state_dict.items() if expert_index(n) is None}
        return state | {HEAD: state[EMBEDDING]} if self._tied and EMBEDDING in state else state
