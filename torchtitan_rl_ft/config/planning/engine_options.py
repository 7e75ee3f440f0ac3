"""The SGLang options that follow from the job, for the launch and for the estimates.

SGLang's defaults suit a chat server of unknown load, while a job knows how many samples it sends
and how long they get. Nothing is derived where the user has chosen. The layout of the weights
follows from the user's options alone, so an engine with other derived ones can still be adopted.
"""

from __future__ import annotations

import math
import os
from collections.abc import Sequence

from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments
from torchtitan_rl_ft.config.planning.engine_buffers import FEATURE_CACHE, MIB, EngineBuffers
from torchtitan_rl_ft.config.planning.engine_sharding import HEAD_PER_GROUP, Sharding
from torchtitan_rl_ft.config.planning.rates import BYTES_PER_S, FLOPS
from torchtitan_rl_ft.config.sections import EngineGroup, RolloutSection
from torchtitan_rl_ft.models.platform import sglang_cpu
from torchtitan_rl_ft.models.size import Dimensions

GIB = 1 << 30

GPU_CONTEXT = GIB
"""What a process keeps on its GPU even after it has released its tensors."""

GPU_WORKSPACE = 2 * GIB
"""NCCL's buffers, kernels' workspaces and an engine's activations."""

IDLE_TRAINER = GPU_CONTEXT + 128 * MIB
"""What a colocated trainer keeps during the engine's turn."""

FILL = 0.6
"""The assumed length of prompts and responses, as a share of their limits."""

REQUEST_STEP, SHORT_SAMPLE = 256, 512
"""A derived limit on requests is a multiple of the first, and suits samples of so many tokens."""

GRAPH_BATCHES = (64, 128, 256, 512)
"""The choices for the largest decode batch with a CUDA graph. SGLang's defaults end at 512 too."""

FULL_GRAPH = 128
"""From this size on, further requests wait rather than take the batch out of its graph. A smaller
graph is a way to save memory, and a limit that low would cost more than decoding without it."""

GRAPH_BYTES = 2 * MIB
"""What SGLang reserves for each sequence of that batch."""

GROUP_GRAPH_BYTES, PADDED_BATCH = 3 * MIB, 300
"""It adds the first for each attention group, and half as much again above the second size."""

PREFILL_GRAPH_BYTES, RANK_BYTES = 400 * MIB, 128 * MIB
"""What it reserves for the driver's part of 50 prefill graphs, and for each rank."""

LATENT_GRAPH_BYTES = 1536 * MIB
"""What it reserves for prefill graphs instead with latent attention."""

USUAL_GRAPH_BYTES = 256 * MIB
"""The room for graphs in a fraction that we choose. The graphs are then fitted to the fraction."""

USUAL_WINDOW_RATIO = 0.8
"""The tokens in its cache for layers with a window, relative to those in the other cache."""

EVICTION_TOKENS = 128
"""It frees the tokens that have left a window in steps of this size."""

SMALL_GPU, LARGE_GPU, HUGE_GPU = 20 * GIB, 60 * GIB, 160 * GIB
"""The sizes at which SGLang doubles its prefill chunk (srt/arg_groups/memory_hook.py)."""

RESIDENT_FRACTION = 0.98
"""SGLang holds back the rest of the memory that was free at its start. A trainer may have allocated
since, so only a high fraction leaves the size of the cache to the limit on tokens."""

LEAST_TOKENS = 32768
"""A resident engine's smallest cache, for requests that are no samples, such as a judge's."""

RELEASE_GRAPHS_ENV = "SGLANG_MEMORY_SAVER_CUDA_GRAPH"
STATIC_FRACTION = "--mem-fraction-static"
GRAPH_BATCH = "--cuda-graph-max-bs-decode"
RUNNING = "--max-running-requests"
TOKENS = "--max-total-tokens"
STATE_RATIO = "--mamba-full-memory-ratio"
STATES = "--max-mamba-cache-size"
WINDOW_RATIO = "--swa-full-tokens-ratio"
NO_PREFIX_CACHE = "--disable-radix-cache"
FEATURE_CACHE_ENV = "SGLANG_VLM_CACHE_SIZE_MB"

_QWEN3_VL = {"--mm-feature-transport": "cpu", "--prefill-decode-interval": "0"}
"""What other families get by default. On a large Hopper GPU, this one would get a pool of 1 GiB in
the HTTP server that no release frees, 22 decode passes after each prefill, and no cache of image
features (srt/arg_groups/model_overrides/qwen3_vl.py)."""

_WITH_PREFIX_CACHE = (
    *(RUNNING, STATE_RATIO, STATES),  # without that cache, they mean other sizes
    *("--mamba-radix-cache-strategy", "--radix-cache-backend", "--radix-eviction-policy"),
    *("--enable-hierarchical-cache", "--enable-lmcache", "--enable-flexkv"),
    *("--enable-session-radix-cache", "--enable-unified-cache-external-linker"),
    "--enable-int8-mamba-checkpoint",
)
"""With one of these, a recurrent model keeps its prefix cache."""

_OWN_GRAPHS = (
    "--cuda-graph-bs-decode",
    "--cuda-graph-config",
    "--disable-cuda-graph-padding",  # a graph for every size
    "--speculative-algorithm",  # several tokens for each sequence
)
_DECODE_GRAPHS = (GRAPH_BATCH, *_OWN_GRAPHS)
_PREFILL_GRAPHS = (
    "--cuda-graph-max-bs-prefill",
    "--cuda-graph-bs-prefill",
    "--cuda-graph-max-seq-len-prefill",
    "--cuda-graph-prefill-max-context",
    "--cuda-graph-config",
    "--debug-cuda-graph",
)
_RESERVES = (STATIC_FRACTION, "--chunked-prefill-size", "--moe-a2a-backend")
DETERMINISTIC = "--enable-deterministic-inference"

REPRODUCIBLE_ARGUMENTS = (DETERMINISTIC, NO_PREFIX_CACHE)
"""What a reproducible job adds on GPUs. A prefill may round differently from decoding, so a result
must not depend on whether the cache still holds tokens that were decoded."""

NO_RETRACTION = {
    "SGLANG_INIT_NEW_TOKEN_RATIO": "1000",  # it is multiplied by an option, and then capped at 1
    "SGLANG_MIN_NEW_TOKEN_RATIO_FACTOR": "1",
    "SGLANG_CLIP_MAX_NEW_TOKENS_ESTIMATION": str(1 << 30),
}
"""These make SGLang admit a request only if the cache has room for its longest response. It would
otherwise evict running requests from a full cache, and prefill their decoded tokens later."""

_MATCHES_TRAINER = "--rl-on-policy-target"
_SEEDED = (DETERMINISTIC, _MATCHES_TRAINER)
_OTHER_BUFFERS = (
    *_SEEDED,
    *(f"--{part}attention-backend" for part in ("", "prefill-", "decode-")),
    *(f"--cuda-graph-backend-{part}" for part in ("prefill", "decode")),
    "--sampling-backend",
    "--moe-runner-backend",
    "--enable-torch-compile",
    "--enable-lora",
    "--lora-paths",
    "--quantization",
    "--json-model-override-args",
)
"""With these, an engine may allocate what `EngineBuffers` does not know."""


def mean_context(rollout: RolloutSection) -> float:
    """The tokens of a sample that is half generated."""
    return FILL * (rollout.max_prompt_tokens + rollout.max_response_tokens / 2)


def item_bytes(dtype: str | None) -> int:
    return 4 if dtype in ("float32", "float") else 2


def _graph_batch_for(requests: float) -> int:
    return next((size for size in GRAPH_BATCHES if size >= requests), GRAPH_BATCHES[-1])


_CACHE_ITEM_BYTES = {"fp8_e4m3": 1, "fp8_e5m2": 1, "bf16": 2, "bfloat16": 2}
"""By `--kv-cache-dtype`. Formats with a scale for each block are counted as the model's type."""


def cpu_arguments(rollout: RolloutSection, group: EngineGroup) -> list[str]:
    """What precedes the user's arguments on a CPU. The KV cache holds any two samples."""
    found = list(sglang_cpu.ARGUMENTS)
    if takes_versions(group) and 2 * rollout.longest_sample > sglang_cpu.CACHE_TOKENS:
        found.append(f"{TOKENS}={2 * rollout.longest_sample}")
    return found


class EngineOptions:
    """How the engines of `group` use each of their GPUs.

    `load` is the job's `peak_load`. `model` is None if it is of no known family, and `gpu_bytes` is
    0 if it is unknown. SGLang's defaults then stay. `base` precedes the user's arguments.
    `parameters` counts those in the model's files, and `needs_prefix_cache` is the job's.
    """

    def __init__(
        self,
        rollout: RolloutSection,
        group: EngineGroup,
        model: Dimensions | None,
        load: int,
        base: Sequence[str],
        *,
        parameters: int,
        needs_prefix_cache: bool,
    ) -> None:
        words = [*base, *rollout.engine_args, *group.engine_args]
        self._rollout, self._group, self._model, self._load = rollout, group, model, load
        self._given = SGLangArguments.if_readable(words) or SGLangArguments([])
        self._takes_turns = rollout.takes_turns
        self.neighbor_bytes = IDLE_TRAINER if self._takes_turns else 0
        self.longest_sample = rollout.longest_sample
        self.seeded = self._has(*_SEEDED)
        self._needs_prefix_cache = needs_prefix_cache
        self._on_gpu = self._given.value("--device") != "cpu"
        own_heads = self._on_gpu and model is not None and model.has_attention_groups
        self.sharding = sharding = Sharding.of(words, own_heads=own_heads)
        self.item_bytes = item_bytes(self._given.value("--dtype"))
        cache_dtype = self._given.value("--kv-cache-dtype") or "auto"
        self.cache_item_bytes = _CACHE_ITEM_BYTES.get(cache_dtype, self.item_bytes)
        token_values = sharding.token_values(model, self.window_ratio) if model else 0
        self.token_bytes = token_values * self.cache_item_bytes
        """The KV cache of one token, on each GPU of its attention group."""
        ranks = sharding.attention_ranks * sharding.pipeline
        self.state_bytes = model.recurrence.state_bytes // ranks if model else 0
        repeated = sharding.repeated_parameters(model) if model else 0
        self.weight_bytes = (parameters // sharding.shards + repeated) * self.item_bytes
        """On each GPU, if the engine loads all of the files."""
        self.resident = rollout.is_resident and self._on_gpu
        self._limits = self._resident_limits() if self.resident else []
        if self._limits:  # all else follows from them as from the user's
            self._given = SGLangArguments.if_readable([*self._limits, *words]) or self._given

    def arguments(self, gpu_bytes: int) -> list[str]:
        found = list(self._limits)
        if self.sharding.head_per_group and not self._has(HEAD_PER_GROUP):
            found.append(HEAD_PER_GROUP)
        # The trainer's head is in float32 too. That option asks for one in bfloat16.
        if not self._has(_MATCHES_TRAINER):
            found.append("--enable-fp32-lm-head")
        if self.releases_graphs and not self._has(*_PREFILL_GRAPHS):
            found.append("--disable-prefill-cuda-graph")  # each release copies them to the host
        if self._drops_prefix_cache(gpu_bytes):
            found.append(NO_PREFIX_CACHE)
        if self.state_bytes and not self._has(STATE_RATIO, STATES):
            found.append(f"{STATE_RATIO}={self.state_ratio(gpu_bytes)}")
        if self.window_ratio < USUAL_WINDOW_RATIO and not self._has(WINDOW_RATIO):
            found.append(f"{WINDOW_RATIO}={self.window_ratio}")
        if self._is_qwen3_vl:
            found += [f"{name}={value}" for name, value in _QWEN3_VL.items() if not self._has(name)]
        if self._model and gpu_bytes and not (self._has(*_DECODE_GRAPHS) or self._is_grouped):
            batch = self.graph_batch(gpu_bytes)
            if batch:
                found.append(f"{GRAPH_BATCH}={batch}")
            if not self._has(*_RESERVES, *_PREFILL_GRAPHS):
                found.append(f"{STATIC_FRACTION}={self.static_fraction(gpu_bytes)}")
        if not self._has(RUNNING) and (limit := self.running_requests(gpu_bytes)) < math.inf:
            found.append(f"{RUNNING}={limit * self.sharding.attention_groups:.0f}")
        return found

    def for_fraction(self, fraction: float) -> list[str]:
        """The options of a restart with another static fraction. A resident engine's cache does not
        depend on that, so its limit on tokens falls by the same share."""
        found = [f"{STATIC_FRACTION}={fraction}"]
        if self.resident and (share := fraction / self.number(STATIC_FRACTION, 1)) < 1:
            tokens = max(share * self.number(TOKENS, 0), 2 * self.longest_sample)
            found.append(f"{TOKENS}={min(tokens, self.number(TOKENS, tokens)):.0f}")
        return found

    def variables(self) -> dict[str, str]:
        found = {RELEASE_GRAPHS_ENV: "1"} if self.releases_graphs else {}
        if self._is_qwen3_vl:
            found[FEATURE_CACHE_ENV] = str(FEATURE_CACHE // MIB)
        return {name: value for name, value in found.items() if name not in os.environ}

    def number(self, name: str, default: float) -> float:
        """The option's value, if it is given and positive. SGLang reports an invalid one."""
        try:
            value = float(self._given.value(name) or default)
        except ValueError:
            return default
        return value if 0 < value < math.inf else default

    def _has(self, *names: str) -> bool:
        return any(self._given.value(name) is not None for name in names)

    @property
    def _is_qwen3_vl(self) -> bool:
        return self._model is not None and self._model.wrapped == "qwen3_vl_text"

    @property
    def _is_grouped(self) -> bool:
        """With data-parallel attention, SGLang chooses the graphs and the fraction."""
        return self.sharding.attention_groups > 1

    @property
    def _share(self) -> float:
        """One engine's part of the load after another engine is lost."""
        return self._load / max(1, self._engines - 1)

    @property
    def _engines(self) -> int:
        """Those that divide the load."""
        peers = engine_groups(self._rollout) if takes_versions(self._group) else [self._group]
        return max(1, sum(group.engines for group in peers if group.role == self._group.role))

    # Beside a trainer ---------------------------------------------------------------------

    def _resident_limits(self) -> list[str]:
        """The options that give a resident engine the same size whatever memory is free at its
        start: a cache for its part of the load, with every sample at the greatest length."""
        rollout, groups = self._rollout, self.sharding.attention_groups
        share = math.ceil(self._load / self._engines / groups)
        batch = _graph_batch_for(share)
        running = max(
            1, int(self.number(RUNNING, batch * groups * self.sharding.pipeline) / groups)
        )
        tokens = min(share, running) * (rollout.max_prompt_tokens + rollout.max_response_tokens)
        limits = {
            STATIC_FRACTION: RESIDENT_FRACTION,
            TOKENS: max(LEAST_TOKENS, tokens + rollout.longest_sample),
            RUNNING: running * groups,
        }
        if not self._has(*_OWN_GRAPHS):
            limits[GRAPH_BATCH] = min(batch, running)
        flags = []
        if self.state_bytes:
            # The prefix cache takes five times the states, so it stays only where it is asked for.
            wanted = self._needs_prefix_cache or self._has(*_WITH_PREFIX_CACHE)
            if not (wanted or self._lacks_prefix_cache):
                flags.append(NO_PREFIX_CACHE)
            each = self._states_each(wanted and not self._lacks_prefix_cache)
            limits[STATES] = min(max(1, share), running) * groups * each
        return flags + [f"{name}={value}" for name, value in limits.items() if not self._has(name)]

    # The cache ----------------------------------------------------------------------------

    def static_fraction(self, gpu_bytes: int) -> float:
        """The share for weights and cache, of the memory that is free when the engine starts."""
        buffers = self.buffers(gpu_bytes)
        if not (buffers and self._is_sized(gpu_bytes)):
            return self._usual_fraction(gpu_bytes)
        reserve = self._needed_reserve(gpu_bytes, buffers)
        return max(0.1, math.floor(1000 * (1 - reserve / (gpu_bytes - GPU_CONTEXT))) / 1000)

    def spare_bytes(self, gpu_bytes: int) -> float:
        """What the engine leaves free on its GPU, even under its heaviest load."""
        buffers = self.buffers(gpu_bytes)
        if buffers is None:
            return 0
        reserve = (1 - self.static_fraction(gpu_bytes)) * (gpu_bytes - GPU_CONTEXT)
        return reserve - self._needed_reserve(gpu_bytes, buffers)

    def _needed_reserve(self, gpu_bytes: int, buffers: EngineBuffers) -> int:
        sent = REQUEST_STEP * math.ceil(self._load / REQUEST_STEP)
        limit = self.running_requests(gpu_bytes)
        slots = int(limit) if limit < math.inf else sent
        return self.allowance(gpu_bytes) + buffers.peak(
            slots=slots,
            requests=min(slots, sent),
            chunk=self.prefill_chunk(gpu_bytes),
            prefill_graphs=not self.releases_graphs,
        )

    def cache_bytes(self, gpu_bytes: int, weight_bytes: int) -> float:
        """The room for the KV cache and the recurrent states."""
        buffers = self.buffers(gpu_bytes)
        loaded = weight_bytes + (buffers.with_weights if buffers else 0)
        return self.static_fraction(gpu_bytes) * (gpu_bytes - GPU_CONTEXT) - loaded

    def buffers(self, gpu_bytes: int) -> EngineBuffers | None:
        if self._model is None:
            return None
        context = self._given.context_length() or self._model.positions
        return EngineBuffers(self._model, self.item_bytes, context, self.graph_batch(gpu_bytes))

    def allowance(self, gpu_bytes: int) -> int:
        """For what takes memory after the cache is sized, and is outside the engine's allocator."""
        graphs = self.graph_batch(gpu_bytes) * GRAPH_BYTES
        graphs += 0 if self.releases_graphs else self._prefill_graph_bytes
        return graphs + RANK_BYTES * self.sharding.shards + self.neighbor_bytes

    @property
    def _prefill_graph_bytes(self) -> int:
        return LATENT_GRAPH_BYTES if self._model and self._model.latent else PREFILL_GRAPH_BYTES

    def running_requests(self, gpu_bytes: int) -> float:
        """The limit on an attention group's requests. SGLang admits a request as if it would stay
        short, and decodes a batch without graphs once it exceeds the largest."""
        limit = self._batch_limit(gpu_bytes)
        if self._has(RUNNING, *_OWN_GRAPHS) or not (self._model and gpu_bytes):
            return limit
        batch = self.graph_batch(gpu_bytes)
        if batch < FULL_GRAPH:
            return limit
        batch *= self.sharding.pipeline  # each stage has a batch of its own
        # Without a prefix cache, SGLang allocates windows and states for as many requests as the
        # limit allows, whether they fit or not. It may turn that cache off for seeded sampling.
        if self._model.sliding_window and (self.seeded or self._lacks_prefix_cache):
            return limit
        prefixes = self.has_prefix_cache(gpu_bytes)
        if self.state_bytes and batch >= self._with_states(gpu_bytes, prefixes):
            return limit
        return min(limit, batch)

    def _batch_limit(self, gpu_bytes: int) -> float:
        """The user's limit, or one that bounds the logits, so that a small reserve is safe."""
        if not self._is_sized(gpu_bytes):
            return max(1, self.number(RUNNING, math.inf) / self.sharding.attention_groups)
        # There is no use in more than the GPU can cache, and their logits must leave it room.
        each = max(SHORT_SAMPLE * self.token_bytes, 48 * MIB)
        steps = min(math.ceil(self._share / REQUEST_STEP), round(gpu_bytes / each / REQUEST_STEP))
        return self.number(RUNNING, REQUEST_STEP * max(1, steps))

    def prefill_chunk(self, gpu_bytes: int) -> int:
        chunk = 2048 << sum(gpu_bytes >= size for size in (SMALL_GPU, LARGE_GPU, HUGE_GPU))
        return int(self.number("--chunked-prefill-size", chunk))

    def _is_sized(self, gpu_bytes: int) -> bool:
        """Whether the reserve follows from the model: where memory is scarce, and for the kinds of
        engine that have been traced."""
        if self._has(*_RESERVES, *_DECODE_GRAPHS, *_PREFILL_GRAPHS, *_OTHER_BUFFERS):
            return False
        model = self._model
        if model is None or model.sliding_window or model.latent or self.state_bytes:
            return False
        whole = self.sharding.shards == 1 and self._group.role not in ("prefill", "decode")
        return whole and GPU_CONTEXT < gpu_bytes < LARGE_GPU

    def _usual_fraction(self, gpu_bytes: int) -> float:
        """The user's, or one that leaves about what SGLang reserves by itself. That has room for
        our graphs, which SGLang would take out of the cache."""
        chunk = 0 if self._group.role == "decode" else self.prefill_chunk(gpu_bytes)
        reserve = (512 + 1.5 * max(chunk, 2048)) * MIB + RANK_BYTES * self.sharding.shards
        if self._is_grouped:  # SGLang chooses, and counts each graph
            batch = self.graph_batch(gpu_bytes)
            each = self.sharding.attention_groups * GROUP_GRAPH_BYTES
            reserve += batch * (GRAPH_BYTES + each * (1.5 if batch > PADDED_BATCH else 1))
            reserve += self._prefill_graph_bytes
        else:
            reserve += USUAL_GRAPH_BYTES
            if not self.releases_graphs:
                reserve += self._prefill_graph_bytes - PREFILL_GRAPH_BYTES
        if gpu_bytes >= LARGE_GPU:
            reserve = max(reserve, 10 * GIB)
        elif gpu_bytes < SMALL_GPU and self._takes_turns:  # larger reserves cover the idle trainer
            reserve += GPU_CONTEXT
        return self.number(STATIC_FRACTION, max(0.1, round(1 - reserve / gpu_bytes, 3)))

    @property
    def _planned_tokens(self) -> float:
        """The length of the samples for which the parts of the cache fill up together. A cache for
        a few requests must still hold the longest sample, or SGLang's warm-up."""
        return max(mean_context(self._rollout), self._rollout.longest_sample / 4, 256)

    # Sliding windows ----------------------------------------------------------------------

    @property
    def window_ratio(self) -> float:
        """The tokens in the cache for layers with a window, relative to those in the other cache.
        More than SGLang's default would leave less room for the longest sample."""
        if self._has("--disable-hybrid-swa-memory"):
            return 1.0
        ratio = USUAL_WINDOW_RATIO
        if self._on_gpu and (held := self.window_tokens(self._planned_tokens)):
            ratio = min(ratio, float(f"{held / self._planned_tokens:.3g}"))
        return self.number(WINDOW_RATIO, ratio)

    def window_tokens(self, context: float) -> float:
        """What a sample holds in the first of these caches, or 0 if there is only one. The prefix
        cache keeps the last window of its prompt until it ends."""
        window = max(kind.window for kind in self._model.attention) if self._model else 0
        prompt = min(window, FILL * self._rollout.max_prompt_tokens)
        return min(context, window + EVICTION_TOKENS + prompt) if window else 0

    # Recurrent states ---------------------------------------------------------------------

    def states_per_request(self, gpu_bytes: int) -> int:
        return self._states_each(self.has_prefix_cache(gpu_bytes))

    def state_ratio(self, gpu_bytes: int) -> float:
        """The room for recurrent states relative to the KV cache, so that both fill up together."""
        return self._state_ratio(self.has_prefix_cache(gpu_bytes))

    def fixed_states(self, gpu_bytes: int) -> float:
        """An attention group's number of states if an option other than the ratio sets it, or 0."""
        states = self.number(STATES, 0)
        if states:
            return states // self.sharding.attention_groups
        limit = math.inf if self.has_prefix_cache(gpu_bytes) else self.running_requests(gpu_bytes)
        return limit if limit < math.inf else 0

    def _states_each(self, prefixes: bool) -> int:
        """SGLang sets aside further states for its prefix cache and overlap schedule."""
        if not prefixes:
            return 1
        return 3 if self._has("--disable-overlap-schedule") else 5

    def _state_ratio(self, prefixes: bool) -> float:
        if not self.state_bytes:
            return 0.0
        states = self._states_each(prefixes) * self.state_bytes
        ratio = states / (self._planned_tokens * self.token_bytes)
        return self.number(STATE_RATIO, float(f"{ratio:.3g}"))

    def _with_states(self, gpu_bytes: int, prefixes: bool) -> float:
        """The requests for which an attention group has states, unless a limit sets that number."""
        ratio, room = self._state_ratio(prefixes), self.cache_bytes(gpu_bytes, self.weight_bytes)
        states = room * ratio / (1 + ratio) / self.state_bytes
        given = self.number(STATES, 0)
        if given:
            states = given / self.sharding.attention_groups
        return states / self._states_each(prefixes)

    # The prefix cache ---------------------------------------------------------------------

    def has_prefix_cache(self, gpu_bytes: int) -> bool:
        return not (self._lacks_prefix_cache or self._drops_prefix_cache(gpu_bytes))

    @property
    def _lacks_prefix_cache(self) -> bool:
        in_place = self._rollout.pause_mode == "in_place" and takes_versions(self._group)
        return in_place or self._has(NO_PREFIX_CACHE)

    def _drops_prefix_cache(self, gpu_bytes: int) -> bool:
        """Whether a recurrent model gains more from a larger batch than from shared prompts."""
        if not (self.state_bytes and gpu_bytes and self._group.role == "regular"):
            return False
        if self._needs_prefix_cache or self._lacks_prefix_cache or self._has(*_WITH_PREFIX_CACHE):
            return False
        most = min(self._share / self.sharding.attention_groups, GRAPH_BATCHES[-1])
        few, many = (max(1, min(most, self._with_states(gpu_bytes, x))) for x in (True, False))
        # The seconds for each sample and parameter. A decode pass reads the weights once.
        passes = self._rollout.max_response_tokens * (1 / few - 1 / many)
        return passes * self.item_bytes / BYTES_PER_S > 2 * self._rollout.max_prompt_tokens / FLOPS

    # CUDA graphs --------------------------------------------------------------------------

    def graph_batch(self, gpu_bytes: int) -> int:
        """The largest decode batch with a graph. It covers the engine's share of the load, as far
        as half of the spare memory allows."""
        disabled = self._given.value("--cuda-graph-backend-decode") == "disabled"
        if disabled or self._has("--disable-decode-cuda-graph"):
            return 0
        if self._group.role == "prefill":
            return 0
        if self._is_grouped:
            return int(self.number(GRAPH_BATCH, self._sglangs_graph_batch(gpu_bytes)))
        share = self._share
        if gpu_bytes >= LARGE_GPU:  # SGLang's default there, which a later job may need
            share = max(share, 256)
        batch = _graph_batch_for(share)
        spare = (1 - self._usual_fraction(gpu_bytes)) * gpu_bytes - GPU_WORKSPACE
        spare -= self._takes_turns * GPU_CONTEXT
        fitting = max(0, spare / 2 / (GRAPH_BYTES + self._logit_bytes)) // 8 * 8
        return int(self.number(GRAPH_BATCH, min(batch, fitting, self._batch_limit(gpu_bytes))))

    def _sglangs_graph_batch(self, gpu_bytes: int) -> float:
        """Its default covers the user's limit on requests, if there is one."""
        sizes = ((SMALL_GPU, 8, 8), (LARGE_GPU, 128, 160), (HUGE_GPU, 256, 512))
        _, narrow, wide = next((row for row in sizes if gpu_bytes < row[0]), (0, 512, 512))
        limit = self.number(RUNNING, 0)
        if limit:
            return max(1, limit // self.sharding.attention_groups)
        return narrow if self.sharding.tensor < 4 else wide

    @property
    def releases_graphs(self) -> bool:
        """Whether a colocated engine frees its graphs for the trainer's turn."""
        if not self._takes_turns:
            return False
        chosen = os.environ.get(RELEASE_GRAPHS_ENV)
        if chosen is not None:
            return chosen.lower() in ("true", "1")
        backends = {self._given.value(f"--cuda-graph-backend-{x}") for x in ("decode", "prefill")}
        return backends <= {None, "full", "disabled"} and not self._has(*_PREFILL_GRAPHS)

    @property
    def idle_graph_bytes(self) -> int:
        """The most that a colocated engine keeps during the trainer's turn, on any GPU, besides its
        context."""
        buffers = self.buffers(HUGE_GPU)
        graphs = 0 if self.releases_graphs else self.graph_batch(HUGE_GPU) * GRAPH_BYTES
        return graphs + (buffers.kept if buffers else 0)

    @property
    def _logit_bytes(self) -> int:
        return 4 * self._model.vocab_size if self._model else 0
