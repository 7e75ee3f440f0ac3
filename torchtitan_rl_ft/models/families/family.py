"""What an entry of `wrapped.py` says about a family, and the architecture that follows from it."""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.models.architecture import (
    EMBEDDING,
    FUSED_PARTS,
    HEAD,
    Architecture,
    Experts,
    dense_decoder,
)
from torchtitan_rl_ft.models.hf_config import NOT_THE_MODEL, HFConfig, integer, number, unsupported
from torchtitan_rl_ft.models.queries import Query

Shapes = dict[str, list[int]]
ORIGINAL = "original_max_position_embeddings"
PARTIAL = "partial_rotary_factor"
SOFT_CAP = "final_logit_softcapping"
_LEFT_TO_TRANSFORMERS = ("rope_scaling", "rope_parameters", "layer_types", "auto_map", PARTIAL)


def rope_field(text: HFConfig) -> str:
    """transformers 5 renamed the field, and still prefers the old one."""
    return "rope_scaling" if text.get("rope_scaling") else "rope_parameters"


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
        return {name: shape for name, _, shape in self._tensors()}

    def trainer_names(self, stored: Collection[str] = ()) -> dict[str, str]:
        """The name in the files -> the name in the trainer, for every parameter and stored buffer.
        If the files have tensors for each expert, those of a layer share a name in the trainer.
        Given the `stored` names of other files, only the stacks among those count as fused."""
        return {name: own for name, own, _ in self._tensors(stored)}

    def _tensors(self, stored: Collection[str] = ()) -> Iterator[tuple[str, str, list[int]]]:
        """The name in the files, the name in the trainer, and the shape in the files."""
        for own, shape in self._text_shapes().items():
            name = self._stored(own)
            module, _, stack = name.rpartition(".")
            fused = name in stored if stored else self.experts and self.experts.fused
            if module.endswith(".experts") and not fused:
                parts = FUSED_PARTS[stack]
                count, rows, columns = shape
                for expert, part in itertools.product(range(count), parts):
                    yield f"{module}.{expert}.{part}.weight", own, [rows // len(parts), columns]
            else:
                yield name, own, shape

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
    """The only values of these fields at which SGLang and transformers agree. Every field may
    also be absent."""

    required: tuple[str, ...] = ()
    """Fields that SGLang needs, although transformers does without them."""

    serves_bias: bool = False
    """Whether both libraries apply `attention_bias` alike."""

    serves_window: bool = False
    """Whether SGLang applies `sliding_window`."""

    serves_soft_cap: bool = False
    """Whether SGLang applies `final_logit_softcapping`."""

    experts: Callable[[HFConfig], Experts | None] | None = None
    """Reads the experts' fields of a text config (`expert_fields.py`)."""

    code_file: str = ""
    """The file that `auto_map` may name, if not `modeling_<model_type>`. It is never run, so it
    must compute what transformers' class of the same name does."""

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
        text = hf.get("text_config")
        if not isinstance(text, dict):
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
                raise unsupported(name, text[name], f"only {json.dumps(value)}")
        for name in self.required:
            if text.get(name) is None:
                raise unsupported(name, None, "SGLang needs it: copy it from the released model")
        # Phi-3's and DeepSeek's folders name a copy of transformers' code.
        code, file = str(text.get("auto_map")), self.code_file or f"modeling_{hf['model_type']}"
        if "AutoModel" in code and f"{file}.{self.model_class}" not in code:
            raise unsupported("auto_map", text["auto_map"], "a model's own code is not run")
        sizes = self._sizes(text)
        limits = {"its max_position_embeddings": sizes.max_positions} | self._rope_limits(text)
        if self.serves_window or text.get("sliding_window") is not None:
            window = integer(text, "sliding_window")
            if not self.serves_window:
                limits["its sliding_window, which SGLang ignores"] = window
        limit = min(limits, key=limits.__getitem__)
        if self.check:
            self.check(text)
        carried = (*self.carried, *self._prediction_layers(text, sizes.layers))
        sizes = replace(sizes, decoder=self.decoder, head=self.head, carried=carried)
        sizes = replace(sizes, max_positions=limits[limit], has_tower=bool(self.text_type))
        return WrappedArchitecture(**vars(sizes), text=text, limit=limit)

    def _sizes(self, text: HFConfig) -> Architecture:
        plain = {key: value for key, value in text.items() if key not in _LEFT_TO_TRANSFORMERS}
        if self.serves_soft_cap and plain.pop(SOFT_CAP, None) is not None:
            number(text, SOFT_CAP)
        experts = self.experts(text) if self.experts else None
        if experts:
            plain["intermediate_size"] = integer(text, "moe_intermediate_size")
        # With latent attention, the field head_dim is only the rotary part of a head.
        if "kv_lora_rank" in self.defaults:
            plain["head_dim"] = sum(integer(text, f"qk_{x}_head_dim") for x in ("nope", "rope"))
        sizes = dense_decoder(plain, self.model_class, max_positions=32768, theta=10000.0)
        return replace(sizes, experts=experts)

    def _prediction_layers(self, text: HFConfig, layers: int) -> list[str]:
        """GLM and DeepSeek store their multi-token prediction (MTP) layers after the others."""
        count = integer(text, name) if text.get(name := "num_nextn_predict_layers") else 0
        return [f"{self.decoder}layers.{layers + i}." for i in range(count)]

    def _rope_limits(self, text: HFConfig) -> dict[str, int]:
        name = rope_field(text)
        rope = text.get(name) or {}
        rope = rope.get("full_attention", rope) if isinstance(rope, dict) else rope
        if not isinstance(rope, dict):
            raise unsupported(name, text[name], "only an object")
        kind = rope.get("rope_type", rope.get("type", "default"))
        if kind not in self.rope_types:
            raise unsupported(f"{name}.rope_type", kind, f"only {', '.join(self.rope_types)}")
        if kind != "proportional" and rope.get(PARTIAL) not in (None, number(text, PARTIAL, 1)):
            hint = f"SGLang reads only a {PARTIAL} beside {name}: add it there"
            raise unsupported(f"{name}.{PARTIAL}", rope[PARTIAL], hint)
        why = f"its {ORIGINAL}, beyond which SGLang's longrope depends on the other requests"
        return {why: integer(text, ORIGINAL)} if kind == "longrope" else {}
