"""How SGLang 0.5.23 splits a model over an engine's GPUs, and which splits it accepts.

Installs and proofs add no condition: each rank cuts its shard from whole tensors, and a sharded
engine gets a witness proof. On a CPU, SGLang pads what does not divide.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.models.size import Dimensions, ModelSize


@dataclass(frozen=True)
class Sharding:
    tensor: int = 1
    pipeline: int = 1
    copies: int = 1
    """Data-parallel copies of the whole model."""

    attention_copies: int = 1
    """With `--enable-dp-attention`, the tensor-parallel ranks form so many groups for attention."""

    expert: int = 1

    @classmethod
    def of(cls, arguments: Sequence[str]) -> Sharding:
        """An invalid degree counts as 1; other checks or SGLang report it."""

        def degree(short: str, long: str) -> int:
            text = option(arguments, (f"--{short}-size", f"--{long}-parallel-size")) or ""
            return max(1, int(text)) if text.isdecimal() else 1

        tensor, data = degree("tp", "tensor"), degree("dp", "data")
        copies = (data, 1) if option(arguments, ("--enable-dp-attention",)) is None else (1, data)
        all_to_all = option(arguments, ("--moe-a2a-backend",)) not in (None, "none")
        expert = tensor if all_to_all else degree("ep", "expert")
        return cls(tensor, degree("pp", "pipeline"), *copies, expert)

    @property
    def shards(self) -> int:
        """The GPUs that hold one copy of the model."""
        return self.tensor * self.pipeline

    def parameters(self, model: ModelSize) -> int:
        """Those on each GPU."""
        whole = 0 if model.splits_embedding else model.head
        split = model.published - whole
        if model.wrapped == "ministral3":  # SGLang builds Llama's layers first, then replaces them
            split += model.parameters - model.outside_layers
        return whole + split // self.shards

    def token_values(self, model: Dimensions) -> int:
        """The keys and values of one token on each GPU. Ranks beyond the KV heads hold copies."""
        layers = max(1, model.layers - model.recurrence.layers)
        parts = min(self.tensor, model.kv_heads * self.attention_copies) * self.pipeline
        return max(1, 2 * layers * model.kv_dim // parts)

    def problem(self, model: Dimensions) -> str | None:
        """What SGLang cannot split in this way, or None."""
        ranks = max(1, self.tensor // self.attention_copies)
        copied = model.copies_kv_heads and ranks % model.kv_heads == 0
        for count, what in (
            (model.heads, "attention heads"),
            (0 if copied else model.kv_heads, "KV heads"),
            (model.recurrence.heads, "linear-attention value heads"),
            (model.recurrence.key_heads, "linear-attention key heads"),
        ):
            if count % ranks:
                return f"its {count} {what} cannot be split over {ranks} ranks"
        ranks = max(1, self.tensor // self.expert) if model.experts else self.tensor
        if model.experts and ranks > model.experts.count:
            return f"it has only {model.experts.count} experts for {ranks} ranks"
        if model.hidden_dim % ranks:
            width = f"{'expert' if model.experts else 'MLP'} width of {model.hidden_dim}"
            return f"its {width} cannot be split over {ranks} ranks"
        return None


def tensor_parallel_sizes(model: Dimensions) -> list[int]:
    """The values of `--tp-size` that an engine on GPUs accepts, in ascending order."""
    return [size for size in range(1, model.heads + 1) if Sharding(size).problem(model) is None]
