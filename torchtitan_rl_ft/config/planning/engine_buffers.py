"""What SGLang allocates on a GPU besides the weights and the cache.

tests/cuda/test_real_engine.py compares these sizes with traces of its allocator. They assume
FlashInfer's attention, which needs more than Hopper's.
"""

from __future__ import annotations

from dataclasses import dataclass

from torchtitan_rl_ft.models.size import Dimensions

MIB = 1 << 20

SCORED_TOKENS = 256
"""The input tokens whose logits a teacher computes at a time. SGLang's 2,048 would take over
2 GiB with Qwen's vocabulary."""

ATTENTION_WORKSPACE = 512 * MIB
GRAPH_WORKSPACE = 10 * MIB
"""FlashInfer's, for each decode graph."""

FEATURE_CACHE = 100 * MIB
"""For the images that were encoded last."""

SMALL_BUFFERS = 208 * MIB
LOGIT_COPIES = 4
"""The logits, two temporaries of the sampler, and the logits of the overlapping batch."""


@dataclass(frozen=True)
class EngineBuffers:
    model: Dimensions
    item_bytes: int
    context: int
    """The engine's context length."""

    graph_batch: int

    @property
    def with_weights(self) -> int:
        """What comes out of the cache: the making of rotary tables, the weights' rounding, and
        what SGLang sets aside for images."""
        rest = (32 + 4 * self.model.layers) * MIB + FEATURE_CACHE * bool(self.model.tower)
        return 3 * self._kinds * self._rotary_table + rest

    @property
    def kept(self) -> int:
        """What it cannot release: its graphs' inputs and logits, and copies of rotary tables."""
        graphs = 4 + (self.graph_batch + min(self.graph_batch, 256)) // 16
        attention = graphs * GRAPH_WORKSPACE + 5 * self.graph_batch * self.context
        logits = 4 * self.graph_batch * self.model.vocab_size
        return SMALL_BUFFERS + logits + self._kinds * (attention + 2 * self._rotary_table)

    def peak(self, *, slots: int, requests: int, chunk: int, prefill_graphs: bool) -> int:
        """With `slots` for requests, `requests` in one batch, and `chunk` tokens in a prefill."""
        lasting = self.kept + ATTENTION_WORKSPACE + 4 * slots * self.context
        lasting += self._activations(self.graph_batch + chunk * prefill_graphs)
        logits = 4 * max(requests, SCORED_TOKENS) * self.model.vocab_size
        tower = self.model.tower
        if tower:  # it encodes one image at a time; allow for a whole chunk
            lasting += FEATURE_CACHE + tower.activation_bytes(chunk, self.item_bytes)
            lasting += 2 * chunk * tower.deepstack_dim * self.item_bytes  # gathered, then placed
        return lasting + LOGIT_COPIES * logits + self._activations(chunk)

    @property
    def _kinds(self) -> int:
        """Layers with a sliding window have buffers of their own."""
        return 1 + bool(self.model.sliding_window)

    @property
    def _rotary_table(self) -> int:
        """The mean over the kinds of layers."""
        model, sizes = self.model, [kind.q_dim for kind in self.model.attention]
        rotated = model.latent.rope_dim if model.latent else sum(sizes) // len(sizes) // model.heads
        return 4 * max(self.context, model.positions) * rotated

    def _activations(self, tokens: int) -> int:
        model = self.model
        mlp = max((3 * width + model.dim for width in model.mlp_widths), default=0)
        if model.experts:
            mlp += (3 * model.hidden_dim + model.dim) * model.experts.active
        attention = max(kind.q_dim + kind.kv_dim for kind in model.attention)
        return tokens * (3 * model.dim + 2 * attention + mlp) * self.item_bytes
