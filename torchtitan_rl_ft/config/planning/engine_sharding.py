"""How SGLang splits a model over an engine's GPUs, and which splits it accepts.

`--tp-size` counts the ranks of a pipeline stage. Attention and the experts each divide these ranks
in their own way:

    --tp-size = --attn-dp-size x --attn-cp-size x the ranks that share the heads
              = --ep-size      x --moe-dp-size  x the ranks that share an expert

Each of the `--attn-dp-size` groups has its own requests and KV cache.

Installs and proofs add no condition: each rank cuts its shard from whole tensors, and a sharded
engine gets a witness proof. On a CPU, SGLang pads what does not divide.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain

from torchtitan_rl_ft.config.derived.sglang_arguments import DEGREES, SGLangArguments
from torchtitan_rl_ft.models.size import Dimensions, ModelSize

_ALL_TO_ALL, HEAD_PER_GROUP = "--moe-a2a-backend", "--enable-dp-lm-head"
_HEAD_EXCHANGE = ("--enable-tp-lm-head-all-to-all", "--no-enable-tp-lm-head-all-to-all")
"""These are about an output layer that all ranks share."""

SHARDING_OPTIONS = (
    *chain(*DEGREES.values()),
    _ALL_TO_ALL,
    HEAD_PER_GROUP,
    *_HEAD_EXCHANGE,
)


@dataclass(frozen=True)
class Sharding:
    tensor: int = 1
    pipeline: int = 1
    copies: int = 1
    """Data-parallel copies of the whole model, which `conflict` refuses."""

    attention_groups: int = 1
    context: int = 1
    expert: int = 1
    expert_copies: int = 1
    all_to_all: bool = False
    """Whether ranks send tokens to their experts, which overrides `expert` with `tensor`."""

    head_per_group: bool = False
    """Whether each attention group has its own output layer."""

    @classmethod
    def of(cls, arguments: Sequence[str], *, own_heads: bool = False) -> Sharding:
        """An invalid degree counts as 1; other checks or SGLang report it.

        `own_heads` gives each attention group an output layer, unless the arguments say how to
        share one. The job does so on GPUs, or every rank would gather the logits of all groups.
        """
        given = SGLangArguments.if_readable(arguments) or SGLangArguments([])
        texts = {field: given.value(*names) or "" for field, names in DEGREES.items()}
        degrees = {field: max(1, int(text)) for field, text in texts.items() if text.isdecimal()}
        found = cls(
            **degrees,
            all_to_all=given.value(_ALL_TO_ALL) not in (None, "none"),
            head_per_group=given.value(HEAD_PER_GROUP) is not None,
        )
        if own_heads and found.attention_groups > 1 and given.value(*_HEAD_EXCHANGE) is None:
            found = replace(found, head_per_group=True)
        return found

    @property
    def shards(self) -> int:
        """The GPUs that hold one copy of the model."""
        return self.tensor * self.pipeline

    @property
    def attention_ranks(self) -> int:
        """The ranks that share the heads of a layer."""
        return max(1, self.tensor // (self.attention_groups * self.context))

    @property
    def expert_parts(self) -> int:
        """The parts into which the experts of a layer are divided."""
        return self.tensor if self.all_to_all else self.expert

    def parameters(self, model: ModelSize) -> int:
        """Those on each GPU."""
        split = model.served
        if model.wrapped == "ministral3":  # SGLang builds Llama's layers first, then replaces them
            split += model.parameters - model.outside_layers
        return split // self.shards + self.repeated_parameters(model)

    def repeated_parameters(self, model: Dimensions) -> int:
        """What a GPU holds beyond an even share, because fewer ranks divide some tensors."""
        ranks, r = self.attention_ranks, model.recurrence
        recurrent = r.layers * (2 * r.key_heads * r.key_dim + 3 * r.heads * r.value_dim)
        experts = model.expert_layers * model.experts.count if model.experts else 0
        shared = model.expert_layers * model.experts.shared_width if model.experts else 0
        whole = not model.splits_embedding or (r.layers and self.attention_groups > 1)
        parts = [  # rows of `dim` values, and the ranks of a stage that divide them
            *self._attention_parts(model),
            (recurrent, ranks),
            (experts, 1),  # the routers
            (3 * experts * model.hidden_dim, max(1, self.tensor // self.expert_copies)),
            (3 * shared, 1 if self.all_to_all else self.tensor),
        ]
        rows = sum(n / (among * self.pipeline) - n / self.shards for n, among in parts)
        rows += _copied_rows(model) / self.shards
        tables = [1 if whole else ranks * self.pipeline]  # the ranks that divide each
        if self.head_per_group and not model.tied_embeddings:
            tables.append(ranks * self.pipeline)
        rows += sum(model.vocab_size * (1 / among - 1 / self.shards) for among in tables)
        return int(model.dim * rows)

    def _attention_parts(self, model: Dimensions) -> Iterator[tuple[float, int]]:
        """Rows of `dim` values that an engine holds, and the ranks of a stage that divide them."""
        ranks, layers = self.attention_ranks, model.attention_layers
        latent = model.latent
        if latent:
            queries = model.q_dim * (latent.query_rank or model.dim) / model.dim
            yield layers * (latent.query_rank + latent.cached), 1
            yield layers * (queries + latent.value_dim) + 2 * _copied_rows(model), ranks
            return
        for kind in model.attention:
            yield 2 * kind.layers * kind.q_dim, ranks
            yield 2 * kind.layers * kind.kv_dim, min(ranks, kind.kv_heads)

    def token_values(self, model: Dimensions, in_window: float = 1.0) -> int:
        """The keys and values of one token, on each GPU of the attention group that has it. Layers
        with a cache for their window have only the share `in_window` of the tokens. Ranks beyond
        the KV heads hold copies, and so do all ranks with latent attention."""
        if model.latent:
            return model.layers * model.latent.cached // self.pipeline
        values = 0.0
        for kind in model.attention:
            layers = kind.layers * in_window if kind.window else max(1, kind.layers)
            values += 2 * layers * kind.kv_dim / min(self.attention_ranks, kind.kv_heads)
        return max(1, int(values / self.pipeline))

    def conflict(self) -> str | None:
        """Why an engine cannot start with these degrees, whatever its model."""
        if self.copies > 1:  # SGLang would give all copies the one port that the job chooses
            return (
                "an engine cannot hold copies of the model (--dp-size); remove the option and add "
                "engines, which do the same work and fail separately. For data-parallel attention, "
                "use --attn-dp-size"
            )
        for factors in (
            {"--attn-dp-size": self.attention_groups, "--attn-cp-size": self.context},
            {"--ep-size": self.expert_parts, "--moe-dp-size": self.expert_copies},
        ):
            if self.tensor % math.prod(factors.values()):
                named = " x ".join(f"{name} {n}" for name, n in factors.items() if n > 1)
                return f"--tp-size is {self.tensor}, but must be a multiple of {named}"
        return None

    def unsupported(self, model: Dimensions) -> str | None:
        """Why SGLang cannot divide the model's attention or experts in this way, or None."""
        if self.attention_groups > 1 and not model.has_attention_groups:
            return (
                "SGLang has data-parallel attention for Qwen3 and later, GLM-4.5 and later, and "
                "DeepSeek-V3, but not for this family; remove --attn-dp-size"
            )
        if model.experts and model.experts.count % self.expert_parts:
            count = model.experts.count
            return f"--ep-size is {self.expert_parts}, but must divide its {count} experts"
        return None

    def problem(self, model: Dimensions) -> str | None:
        """What SGLang cannot split over this many ranks, or None."""
        ranks = self.attention_ranks
        kv_heads = [kind.kv_heads for kind in model.attention]
        for count, what in (
            (model.heads, "attention heads"),
            *((n, "KV heads") for n in kv_heads if ranks % n or not model.copies_kv_heads),
            (model.recurrence.heads, "linear-attention value heads"),
            (model.recurrence.key_heads, "linear-attention key heads"),
        ):
            if count % ranks:
                return f"its {count} {what} cannot be split over {ranks} ranks"
        parts = self.expert_parts * self.expert_copies if model.experts else 1
        ranks = max(1, self.tensor // parts)
        if model.experts and ranks > model.experts.count:
            return f"it has only {model.experts.count} experts for {ranks} ranks"
        if model.experts and model.hidden_dim % ranks:
            return f"its expert width of {model.hidden_dim} cannot be split over {ranks} ranks"
        for width in model.mlp_widths:
            if width % self.tensor:
                return f"its MLP width of {width} cannot be split over {self.tensor} ranks"
        return None


def _copied_rows(model: Dimensions) -> float:
    """Rows of `dim` values that SGLang holds twice: the matrix that expands a latent vector, which
    decoding needs in another layout, or keys that also serve as values."""
    if model.latent:
        return model.layers * model.latent_expansion * model.latent.rank / model.dim
    return sum(kind.layers * kind.kv_dim for kind in model.attention if kind.keys_are_values)


def tensor_parallel_sizes(model: Dimensions, arguments: Sequence[str] = ()) -> list[int]:
    """The values of `--tp-size` that an engine on GPUs accepts beside its other `arguments`, in
    ascending order."""
    given = Sharding.of(arguments)
    sizes = range(1, model.heads * given.attention_groups * given.context + 1)
    splits = (replace(given, tensor=size) for size in sizes)
    return [
        s.tensor for s in splits if not (s.conflict() or s.unsupported(model) or s.problem(model))
    ]
