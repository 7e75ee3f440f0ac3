"""The families that are trained through transformers' own code (models/wrapper.py).

transformers supplies the mathematics and the tensors' shapes. This module lists the names of the
released files, and the settings in which SGLang would compute something else.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.models.architecture import EMBEDDING, HEAD, Architecture, dense_decoder
from torchtitan_rl_ft.models.hf_config import NOT_THE_MODEL, HFConfig, integer, number, unsupported
from torchtitan_rl_ft.models.queries import Query

Shapes = dict[str, list[int]]
_ORIGINAL = "original_max_position_embeddings"
_PARTIAL = "partial_rotary_factor"
_LEFT_TO_TRANSFORMERS = ("rope_scaling", "rope_parameters", "layer_types", "auto_map", _PARTIAL)


@dataclass(frozen=True, kw_only=True)
class WrappedArchitecture(Architecture):
    """transformers builds the model from `text`. The inherited fields serve only to size it."""

    text: dict[str, Any]
    limit: str
    """What `max_positions` is, for errors."""

    def context(self) -> tuple[int, str]:
        return self.max_positions, self.limit

    @property
    def attention_layers(self) -> int:
        return sum(name.endswith("self_attn.o_proj.weight") for name in self._text_shapes())

    @property
    def shapes_query(self) -> Query:
        """Only what needs the shapes waits for transformers, and may raise ModelConfigError."""
        fields = {key: value for key, value in self.text.items() if key not in NOT_THE_MODEL}
        files = {"config.json": json.dumps(fields, sort_keys=True).encode()}
        return Query("shapes", files, "config.json")

    def tensor_shapes(self) -> Shapes:
        return {self._stored(name): shape for name, shape in self._text_shapes().items()}

    def trainer_names(self) -> dict[str, str]:
        """The name in the files -> the name in the trainer, for every parameter."""
        return {self._stored(name): name for name in self._text_shapes()}

    def _text_shapes(self) -> Shapes:
        shapes = {f"model.{name}": shape for name, shape in self.shapes_query.answer().items()}
        return shapes if self.tied_embeddings else shapes | {HEAD: shapes[EMBEDDING]}

    def _stored(self, name: str) -> str:
        return self.head if name == HEAD else self.decoder + name.removeprefix("model.")


@dataclass(frozen=True)
class Family:
    model_class: str
    defaults: HFConfig
    """transformers' values for fields that a config.json may leave out."""

    check: Callable[[HFConfig], None] | None = None
    """Refuses a text config for reasons that the other fields cannot express."""

    rope_types: tuple[str, ...] = ("default",)
    fixed: HFConfig = field(default_factory=dict)
    """The only values of these fields at which SGLang and transformers agree."""

    serves_bias: bool = False
    """Whether both libraries apply `attention_bias` alike."""

    serves_window: bool = False
    """Whether SGLang applies `sliding_window`."""

    served_as: str = ""
    """If SGLang lacks this `model_type`, one that computes the same within the limits."""

    text_type: str = ""
    """For a multimodal model, the `model_type` of its `text_config`."""

    nest: Callable[[HFConfig], HFConfig] = dict
    """Gives a multimodal config.json the `text_config` that transformers would use."""

    decoder: str = "model."
    head: str = HEAD
    carried: tuple[str, ...] = ()
    needs: tuple[str, ...] = ()
    """Files without which SGLang does not start."""

    def text_fields(self, hf: HFConfig) -> dict[str, Any]:
        """The config of the text model, with the defaults. Raises ModelConfigError."""
        if not self.text_type:
            return {**self.defaults, **hf}
        hf = self.nest(hf)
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
        fixed = self.fixed if self.serves_bias else {"attention_bias": False, **self.fixed}
        for name, value in fixed.items():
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
        if self.check:
            self.check(text)
        sizes = replace(sizes, decoder=self.decoder, head=self.head, carried=self.carried)
        sizes = replace(sizes, max_positions=limits[limit], has_tower=bool(self.text_type))
        return WrappedArchitecture(**vars(sizes), text=text, limit=limit)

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


def _check_qwen3_5(text: HFConfig) -> None:
    if text.get(name := "full_attention_interval") is None:
        raise unsupported(name, None, "SGLang needs it: add the period of layer_types, usually 4")
    period, layers = integer(text, name), integer(text, "num_hidden_layers")
    kinds = ["linear" if (i + 1) % period else "full" for i in range(layers)]
    if text.get("layer_types") not in (None, [f"{kind}_attention" for kind in kinds]):
        raise unsupported("layer_types", text["layer_types"], f"it must follow {name} = {period}")
    for size in ("num_value_heads", "key_head_dim", "value_head_dim"):  # for memory estimates
        integer(text, f"linear_{size}")


def _check_ministral3(text: HFConfig) -> None:
    """Queries grow with the position, in steps whose length the libraries read in two places."""
    name = "rope_scaling" if text.get("rope_scaling") else "rope_parameters"
    rope = text[name]
    if rope.get(_ORIGINAL) != integer(text, _ORIGINAL, 16384):
        hint = f"SGLang also reads an {_ORIGINAL} beside {name}: give both the same value"
        raise unsupported(f"{name}.{_ORIGINAL}", rope.get(_ORIGINAL), hint)
    for factor in ("attention_factor", "attn_factor", "extrapolation_factor"):
        if rope.get(factor) is not None:
            raise unsupported(f"{name}.{factor}", rope[factor], "only one library applies it")


def _nest_idefics3(hf: HFConfig) -> HFConfig:
    text = hf.get("text_config")
    if isinstance(text, dict) and text.get("model_type", "llama") != "llama":
        raise unsupported("text_config.model_type", text["model_type"], "only llama")
    return hf


def _nest_qwen2_5_vl(hf: HFConfig) -> HFConfig:
    """Released files are flat, and name a window that is off. transformers 4 nests the tie."""
    text = hf.get("text_config") or {k: v for k, v in hf.items() if k != "vision_config"}
    if not isinstance(text, dict):
        return hf
    tied = hf.get("tie_word_embeddings") or text.get("tie_word_embeddings")
    return {**hf, "text_config": text | {"sliding_window": None}, "tie_word_embeddings": tied}


def _check_qwen2_5_vl(text: HFConfig) -> None:
    name = "rope_scaling" if text.get("rope_scaling") else "rope_parameters"
    if not (text.get(name) or {}).get("mrope_section"):
        raise unsupported(f"{name}.mrope_section", None, "SGLang needs it: usually [16, 24, 24]")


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
    rope_types=("default", "linear"),
    fixed={
        "hidden_activation": "gelu_pytorch_tanh",
        "tie_word_embeddings": True,
        "use_bidirectional_attention": False,
    },
    serves_window=True,
)
_MISTRAL = Family(
    "MistralForCausalLM",
    {"num_key_value_heads": 8, "max_position_embeddings": 131072, "sliding_window": 4096},
    fixed={_PARTIAL: 1},
)
_QWEN3_5 = Family(
    "Qwen3_5ForCausalLM",
    {"num_key_value_heads": 4, "head_dim": 256, _PARTIAL: 0.25},
    _check_qwen3_5,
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
    "glm4": Family(
        "Glm4ForCausalLM",
        {
            "num_key_value_heads": 2,
            "head_dim": 128,
            "max_position_embeddings": 131072,
            _PARTIAL: 0.5,
        },
        serves_bias=True,
    ),
    "idefics3": Family(
        "Idefics3ForConditionalGeneration",
        {"num_attention_heads": 32, "max_position_embeddings": 2048},
        rope_types=("default", "llama3"),
        fixed={_PARTIAL: 1},
        text_type="llama",
        nest=_nest_idefics3,
        decoder="model.text_model.",
        carried=("model.vision_model.", "model.connector."),
        needs=("*processor_config.json",),
    ),
    "ministral": replace(_MISTRAL, model_class="MinistralForCausalLM", served_as="mistral"),
    "ministral3": Family(
        "Ministral3ForCausalLM",
        {"num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 262144},
        _check_ministral3,
        rope_types=("yarn",),
        fixed={_PARTIAL: 1},
    ),
    "mistral": _MISTRAL,
    "olmo2": Family("Olmo2ForCausalLM", {"max_position_embeddings": 2048}, fixed={_PARTIAL: 1}),
    "phi3": Family(
        "Phi3ForCausalLM",
        {"max_position_embeddings": 4096, _ORIGINAL: 4096},
        rope_types=("default", "longrope"),
    ),
    "qwen2_5_vl": Family(
        "Qwen2_5_VLForConditionalGeneration",
        {"num_key_value_heads": 8},
        _check_qwen2_5_vl,
        rope_types=("default", "mrope"),
        fixed={_PARTIAL: 1, "use_sliding_window": False},
        text_type="qwen2_5_vl_text",
        nest=_nest_qwen2_5_vl,
        carried=("visual.",),
        needs=("*processor_config.json",),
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
    "seed_oss": Family(
        "SeedOssForCausalLM",
        {"num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 524288},
        fixed={_PARTIAL: 1},
        serves_bias=True,
    ),
    "smollm3": Family(
        "SmolLM3ForCausalLM",
        {"num_key_value_heads": 4, "tie_word_embeddings": True},
        fixed={_PARTIAL: 1, "use_sliding_window": False},
    ),
}
