"""The families that are trained through transformers' own code (models/wrapper.py).

transformers supplies the mathematics. This module knows, without importing it, the tensors that a
folder must hold, and the settings in which SGLang would compute something else.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.models.architecture import EMBEDDING, HEAD, Architecture, dense_decoder
from torchtitan_rl_ft.models.hf_config import HFConfig, integer, number, unsupported

Shapes = dict[str, list[int]]
_ORIGINAL = "original_max_position_embeddings"
_PARTIAL = "partial_rotary_factor"
_LEFT_TO_TRANSFORMERS = ("rope_scaling", "rope_parameters", "layer_types", "auto_map", _PARTIAL)


@dataclass(frozen=True, kw_only=True)
class WrappedArchitecture(Architecture):
    """transformers builds the model from `text`. The inherited fields serve only to size it."""

    text: dict[str, Any]
    layer_shapes: list[Shapes]
    decoder: str
    head: str
    """What the files call the prefix `model.` and the output layer's weight."""

    limit: str
    """What `max_positions` is, for errors."""

    @property
    def attention_layers(self) -> int:
        return sum("self_attn.o_proj.weight" in layer for layer in self.layer_shapes)

    def tensor_shapes(self) -> Shapes:
        return {self._stored(name): shape for name, shape in self._text_shapes().items()}

    def trainer_names(self) -> dict[str, str]:
        """The name in the files -> the name in the trainer, for every parameter."""
        return {self._stored(name): name for name in self._text_shapes()}

    def _text_shapes(self) -> Shapes:
        shapes = {EMBEDDING: [self.vocab_size, self.dim], "model.norm.weight": [self.dim]}
        for i, layer in enumerate(self.layer_shapes):
            shapes |= {f"model.layers.{i}.{name}": shape for name, shape in layer.items()}
        return shapes if self.tied_embeddings else shapes | {HEAD: shapes[EMBEDDING]}

    def _stored(self, name: str) -> str:
        return self.head if name == HEAD else self.decoder + name.removeprefix("model.")


def _llama_layers(text: HFConfig, sizes: Architecture) -> list[Shapes]:
    return [sizes._layer_shapes()] * sizes.layers


@dataclass(frozen=True)
class Family:
    model_class: str
    defaults: HFConfig
    """transformers' values for fields that a config.json may leave out."""

    layers: Callable[[HFConfig, Architecture], list[Shapes]] = _llama_layers
    rope_types: tuple[str, ...] = ("default",)
    fixed: HFConfig = field(default_factory=dict)
    """The only values of these fields at which SGLang and transformers agree."""

    serves_window: bool = False
    """Whether SGLang applies `sliding_window`."""

    text_type: str = ""
    """For a multimodal model, the `model_type` of its `text_config`."""

    decoder: str = "model."
    head: str = HEAD
    carried: tuple[str, ...] = ()
    needs: tuple[str, ...] = ()
    """Files without which SGLang does not start."""

    def text_fields(self, hf: HFConfig) -> dict[str, Any]:
        """The config of the text model, with the defaults. Raises ModelConfigError."""
        if not self.text_type:
            return {**self.defaults, **hf}
        if not isinstance(text := hf.get("text_config"), dict):
            raise unsupported("text_config", text, "only an object")
        # Both libraries tie by the outer field.
        outer = {**self.defaults, **hf}
        shared = {key: outer.get(key) for key in ("architectures", "auto_map")}
        shared["tie_word_embeddings"] = bool(outer.get("tie_word_embeddings"))
        return {**self.defaults, **text, **shared, "model_type": self.text_type}

    def __call__(self, hf: HFConfig) -> WrappedArchitecture:
        """Raises ModelConfigError."""
        text = self.text_fields(hf)
        for name, value in {"attention_bias": False, **self.fixed}.items():
            if text.get(name) not in (None, value):
                raise unsupported(name, text[name], f"only {value!r}")
        # Phi-3's folders name a copy of transformers' code.
        code, builtin = str(text.get("auto_map")), f"modeling_{hf['model_type']}.{self.model_class}"
        if "AutoModel" in code and builtin not in code:
            raise unsupported("auto_map", text["auto_map"], "a model's own code is not run")
        plain = {key: value for key, value in text.items() if key not in _LEFT_TO_TRANSFORMERS}
        sizes = dense_decoder(plain, self.model_class, max_positions=32768, theta=10000.0)
        limits = {"its max_position_embeddings": sizes.max_positions} | self._rope_limits(text)
        if self.serves_window or text.get("sliding_window") is not None:
            window = integer(text, "sliding_window")
            if not self.serves_window:
                limits["its sliding_window, which SGLang ignores"] = window
        limit = min(limits, key=limits.__getitem__)
        return WrappedArchitecture(
            **vars(replace(sizes, max_positions=limits[limit], carried=self.carried)),
            text=text,
            layer_shapes=self.layers(text, sizes),
            decoder=self.decoder,
            head=self.head,
            limit=limit,
        )

    def _rope_limits(self, text: HFConfig) -> dict[str, int]:
        name = "rope_scaling" if text.get("rope_scaling") else "rope_parameters"
        rope = text.get(name) or {}
        rope = rope.get("full_attention", rope) if isinstance(rope, dict) else rope
        if not isinstance(rope, dict):
            raise unsupported(name, text[name], "only an object")
        kind = rope.get("rope_type", rope.get("type", "default"))
        if kind not in self.rope_types:
            raise unsupported(f"{name}.rope_type", kind, f"only {', '.join(self.rope_types)}")
        if rope.get(_PARTIAL) not in (None, number(text, _PARTIAL, 1)):
            hint = f"SGLang reads only a {_PARTIAL} beside {name}: add it there"
            raise unsupported(f"{name}.{_PARTIAL}", rope[_PARTIAL], hint)
        why = f"its {_ORIGINAL}, beyond which SGLang's longrope depends on the other requests"
        return {why: integer(text, _ORIGINAL)} if kind == "longrope" else {}


def _phi3_layers(text: HFConfig, sizes: Architecture) -> list[Shapes]:
    layer = sizes._layer_shapes()
    for module, fused, parts in (("self_attn", "qkv", "qkv"), ("mlp", "gate_up", ("gate", "up"))):
        rows = sum(layer.pop(f"{module}.{part}_proj.weight")[0] for part in parts)
        layer[f"{module}.{fused}_proj.weight"] = [rows, sizes.dim]
    return [layer] * sizes.layers


def _gemma3_layers(text: HFConfig, sizes: Architecture) -> list[Shapes]:
    norms = {f"{at}_feedforward_layernorm.weight": [sizes.dim] for at in ("pre", "post")}
    return [replace(sizes, qk_norm=True)._layer_shapes() | norms] * sizes.layers


def _qwen3_5_layers(text: HFConfig, sizes: Architecture) -> list[Shapes]:
    if text.get(name := "full_attention_interval") is None:
        raise unsupported(name, None, "SGLang needs it: add the period of layer_types, usually 4")
    period = integer(text, name)
    kinds = ["linear" if (i + 1) % period else "full" for i in range(sizes.layers)]
    if text.get("layer_types") not in (None, [f"{kind}_attention" for kind in kinds]):
        raise unsupported("layer_types", text["layer_types"], f"it must follow {name} = {period}")
    full = replace(sizes, qk_norm=True)._layer_shapes()
    full["self_attn.q_proj.weight"][0] *= 2  # with the output gate
    heads, head_dim = (integer(text, f"linear_{x}") for x in ("num_value_heads", "value_head_dim"))
    keys = integer(text, "linear_num_key_heads") * integer(text, "linear_key_head_dim")
    values = heads * head_dim
    linear = {name: shape for name, shape in full.items() if "self_attn" not in name} | {
        "linear_attn.in_proj_qkv.weight": [2 * keys + values, sizes.dim],
        "linear_attn.in_proj_z.weight": [values, sizes.dim],
        "linear_attn.in_proj_a.weight": [heads, sizes.dim],
        "linear_attn.in_proj_b.weight": [heads, sizes.dim],
        "linear_attn.conv1d.weight": [
            2 * keys + values,
            1,
            integer(text, "linear_conv_kernel_dim"),
        ],
        "linear_attn.A_log": [heads],
        "linear_attn.dt_bias": [heads],
        "linear_attn.norm.weight": [head_dim],
        "linear_attn.out_proj.weight": [sizes.dim, values],
    }
    return [full if kind == "full" else linear for kind in kinds]


_GEMMA3 = Family(
    "Gemma3ForCausalLM",
    {
        "vocab_size": 262208,
        "num_attention_heads": 8,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "max_position_embeddings": 131072,
        "sliding_window": 4096,
        "tie_word_embeddings": True,
    },
    _gemma3_layers,
    rope_types=("default", "linear"),
    fixed={
        "hidden_activation": "gelu_pytorch_tanh",
        "tie_word_embeddings": True,
        "use_bidirectional_attention": False,
    },
    serves_window=True,
)
_QWEN3_5 = Family(
    "Qwen3_5ForCausalLM",
    {"num_key_value_heads": 4, "head_dim": 256, _PARTIAL: 0.25},
    _qwen3_5_layers,
    fixed={"attn_output_gate": True, "output_gate_type": "swish"},
    carried=("mtp.",),
)

WRAPPED = {
    "gemma3": replace(
        _GEMMA3,
        model_class="Gemma3ForConditionalGeneration",
        text_type="gemma3_text",
        decoder="language_model.model.",
        head="language_model.lm_head.weight",
        carried=("vision_tower.vision_model.", "multi_modal_projector."),
    ),
    "gemma3_text": _GEMMA3,
    "mistral": Family(
        "MistralForCausalLM",
        {"num_key_value_heads": 8, "max_position_embeddings": 131072, "sliding_window": 4096},
        fixed={_PARTIAL: 1},
    ),
    "phi3": Family(
        "Phi3ForCausalLM",
        {"max_position_embeddings": 4096, _ORIGINAL: 4096},
        _phi3_layers,
        rope_types=("default", "longrope"),
    ),
    "qwen3_5": replace(
        _QWEN3_5,
        model_class="Qwen3_5ForConditionalGeneration",
        text_type="qwen3_5_text",
        decoder="model.language_model.",
        carried=("model.visual.", "mtp."),
        needs=("*processor_config.json",),
    ),
    "qwen3_5_text": _QWEN3_5,
}
