"""The sizes of a model's attention layers, from config.json alone."""

from __future__ import annotations

from dataclasses import dataclass

from torchtitan_rl_ft.models.hf_config import HFConfig, integer


@dataclass(frozen=True, kw_only=True)
class Latent:
    """Latent attention makes the keys and values of all heads from one vector for each token."""

    rank: int
    rope_dim: int
    """The size of that vector, and of the rotary part of a key, which all heads share."""

    query_rank: int
    """The size of such a vector for the queries, or 0."""

    value_dim: int
    """Heads times the size of their values."""

    @classmethod
    def of(cls, text: HFConfig) -> Latent | None:
        """The defaults are DeepSeek-V3's. Raises ModelConfigError."""
        if "qk_rope_head_dim" not in text:
            return None
        whole_queries = text.get("q_lora_rank", 1536) is None
        return cls(
            rank=integer(text, "kv_lora_rank"),
            rope_dim=integer(text, "qk_rope_head_dim"),
            query_rank=0 if whole_queries else integer(text, "q_lora_rank", 1536),
            value_dim=integer(text, "num_attention_heads") * integer(text, "v_head_dim", 128),
        )

    @property
    def cached(self) -> int:
        """The values that an engine keeps for one token in one layer."""
        return self.rank + self.rope_dim


@dataclass(frozen=True, kw_only=True)
class Attention:
    """So many `layers` whose attention has the same sizes."""

    layers: int
    q_dim: int
    kv_dim: int
    kv_heads: int
    window: int = 0
    """The most tokens that these layers attend to, if an engine caches them apart from others."""

    keys_are_values: bool = False
    """Whether the files have one matrix for both. SGLang holds it twice."""

    def attended(self, tokens: float) -> float:
        return min(tokens, self.window or tokens)

    def parameters(self, dim: int) -> int:
        """Those of one layer, without latent attention."""
        return dim * (2 * self.q_dim + (2 - self.keys_are_values) * self.kv_dim)


def global_attention(text: HFConfig) -> Attention | None:
    """The layers without a window, if they can have sizes of their own, as in Gemma 4. Released
    files give these in two fields, and `save_pretrained` for each layer. Raises ModelConfigError.
    """
    if "global_head_dim" not in text and "per_layer_config" not in text:
        return None
    layers, shares = integer(text, "num_hidden_layers"), bool(text.get("attention_k_eq_v"))
    head_dim, kv_heads = integer(text, "head_dim"), integer(text, "num_key_value_heads")
    if "per_layer_config" in text:
        listed = text["per_layer_config"]
        each = listed.values() if isinstance(listed, dict) else ()
        own = next((fields for fields in reversed([*each]) if isinstance(fields, dict)), {})
        head_dim = integer(own, "head_dim", head_dim)
        kv_heads = integer(own, "num_key_value_heads", kv_heads)
    else:
        head_dim = integer(text, "global_head_dim")
        kv_heads = integer(text, "num_global_key_value_heads", kv_heads) if shares else kv_heads
    kinds = text.get("layer_types")
    # By default every sixth layer has full attention, and the last one always has.
    others = kinds[:-1].count("full_attention") if isinstance(kinds, list) else (layers - 1) // 6
    return Attention(
        layers=others + 1,
        q_dim=integer(text, "num_attention_heads") * head_dim,
        kv_dim=kv_heads * head_dim,
        kv_heads=kv_heads,
        keys_are_values=shares,
    )
