"""Estimates an engine's memory, and the size of its cache, from the model's dimensions."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace

from torchtitan_rl_ft.config.derived.groups import takes_versions
from torchtitan_rl_ft.config.derived.routes import uses_engine_routes
from torchtitan_rl_ft.config.planning.concurrency import needs_prefix_cache, peak_load
from torchtitan_rl_ft.config.planning.engine_options import (
    GIB,
    GPU_CONTEXT,
    GPU_WORKSPACE,
    HUGE_GPU,
    REPRODUCIBLE_ARGUMENTS,
    STATES,
    TOKENS,
    EngineOptions,
    cpu_arguments,
)
from torchtitan_rl_ft.config.planning.footprint import GPU_PROCESS, Memory
from torchtitan_rl_ft.config.planning.model_sizes import image_tokens
from torchtitan_rl_ft.config.planning.warm_memory import waiting_bytes
from torchtitan_rl_ft.config.reproducible import is_reproducible
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.models.size import ModelSize

CPU_ENGINE_PROCESS = 5 * GIB // 4
"""With its fork server, and the freed memory that it keeps for reuse."""

CPU_STATES = 64
"""The recurrent states of an engine on a CPU (models/platform/sglang_cpu_qwen3_5.py)."""

ROUTE_COPIES = 4
"""A GPU holds the routes of a pass, a sorted copy, and the sort's indices of twice that size."""


@dataclass(frozen=True, kw_only=True)
class EngineMemory(Memory):
    """`device` is the least that works: the cache holds one sample of the greatest length. An
    engine enlarges the cache until it and the weights fill `static_fraction` of the GPU. A resident
    engine does not grow, and `device` is all that it holds.

    Tokens and requests are those of one attention group, which most engines have only one of."""

    options: EngineOptions = field(compare=False)
    route_bytes: int = 0
    """The host memory for the routes of each token in the cache, if the engine reports routes."""

    def on_gpus_of(self, gpu_bytes: int) -> EngineMemory:
        """Return this estimate with the host memory that grows with the cache on such GPUs.
        `gpu_bytes` is 0 if their size is unknown."""
        if not self.route_bytes:
            return self
        cached = self.cache_tokens(gpu_bytes) if gpu_bytes else 0
        tokens = max(cached, self.options.longest_sample)
        caches = self.options.sharding.attention_groups * self.options.sharding.copies
        return replace(self, host=self.host | {"routes": caches * tokens * self.route_bytes})

    @property
    def token_bytes(self) -> int:
        return self.options.token_bytes

    def static_fraction(self, gpu_bytes: int) -> float:
        return self.options.static_fraction(gpu_bytes)

    def cache_tokens(self, gpu_bytes: int) -> int:
        room = self._room(gpu_bytes) - self._state_room(gpu_bytes)
        limit = self.options.number(TOKENS, math.inf)
        return int(min(limit, max(0, room / self.token_bytes)))

    def cached_samples(self, gpu_bytes: int, context: float) -> float:
        """How many samples of `context` tokens can run at a time."""
        options = self.options
        tokens = max(context, options.window_tokens(context) / options.window_ratio)
        return min(self.cache_tokens(gpu_bytes) / tokens, self.most_requests(gpu_bytes))

    def most_requests(self, gpu_bytes: int) -> float:
        """How many requests can run at a time, however short they are."""
        options = self.options
        limit = options.running_requests(gpu_bytes)
        if not options.state_bytes:
            return limit
        states = self._state_room(gpu_bytes) // options.state_bytes - 1  # one is for padding
        return min(limit, max(0, states // options.states_per_request(gpu_bytes)))

    def holds_a_sample(self, gpu_bytes: int) -> bool:
        """Also if it starts after a colocated trainer, and so finds less memory."""
        if self.options.resident:
            longest = self.options.longest_sample
            return self.cache_tokens(gpu_bytes) >= longest and self.most_requests(gpu_bytes) >= 1
        lost = self.static_fraction(gpu_bytes) * self.options.neighbor_bytes
        if not self.options.fixed_states(gpu_bytes):
            lost /= 1 + self.options.state_ratio(gpu_bytes)
        room = self._room(gpu_bytes) - self._state_room(gpu_bytes) - lost
        return room >= self.device["KV cache"] and self.most_requests(gpu_bytes) >= 1

    def _room(self, gpu_bytes: int) -> float:
        return self.options.cache_bytes(gpu_bytes, self.device["weights"])

    def _state_room(self, gpu_bytes: int) -> float:
        states = self.options.fixed_states(gpu_bytes)
        if states:
            return (states + 1) * self.options.state_bytes
        ratio = self.options.state_ratio(gpu_bytes)
        return self._room(gpu_bytes) * ratio / (1 + ratio)


def engine(job: Resolved, group: EngineGroup, model: ModelSize, *, on_gpu: bool) -> EngineMemory:
    """One engine with all its processes."""
    rollout = job.sections.rollout
    if on_gpu:
        base = REPRODUCIBLE_ARGUMENTS if is_reproducible(job) else ()
    else:
        base = cpu_arguments(rollout, group)
    options = EngineOptions(
        rollout,
        group,
        model,
        peak_load(job),
        base,
        parameters=model.published,
        needs_prefix_cache=needs_prefix_cache(job),
    )
    ranks = options.sharding.shards
    weights = options.sharding.parameters(model) * options.item_bytes
    route_bytes = _route_bytes(job, group, model)
    image = {}
    if model.tower and (tokens := image_tokens(job, model)):
        image["image"] = model.tower.activation_bytes(tokens, options.item_bytes)
    if not on_gpu:
        cache = options.token_bytes * options.number(TOKENS, 0)
        cache += options.state_bytes * options.number(STATES, CPU_STATES)
        each = {"process": CPU_ENGINE_PROCESS, "weights": weights, "KV cache": int(cache)} | image
        host = {name: ranks * n for name, n in each.items()}
        if route_bytes:  # of the cache, and of one pass
            host["routes"] = 2 * route_bytes * int(options.number(TOKENS, 0))
        return EngineMemory(host=host, options=options)
    host, routes = {"processes": (1 + ranks) * GPU_PROCESS}, {}
    if route_bytes:
        chunk = options.prefill_chunk(HUGE_GPU)
        routes["routes"] = ROUTE_COPIES * route_bytes * chunk
    if options.resident:  # the trainer's estimate has the warm replacements
        device = {"weights": weights} | _resident(options, model) | routes
        return EngineMemory(device, host, options=options, route_bytes=route_bytes)
    device = {"weights": weights, "KV cache": options.token_bytes * rollout.longest_sample} | image
    if options.state_bytes:
        device["recurrent states"] = options.states_per_request(0) * options.state_bytes
    if rollout.takes_turns and group.role == "frozen":
        host["offloaded weights"] = ranks * weights
    runtime = GPU_CONTEXT + GPU_WORKSPACE + waiting_bytes(job.sections, group)
    device |= routes | {"runtime": runtime}
    return EngineMemory(device, host, options=options, route_bytes=route_bytes)


def _route_bytes(job: Resolved, group: EngineGroup, model: ModelSize) -> int:
    """Return the size of one token's routes in SGLang, which uses int32 and includes dense layers.
    Return 0 if the engines of `group` report no routes."""
    experts = model.experts
    if experts and takes_versions(group) and uses_engine_routes(job.sections, experts):
        return 4 * model.layers * experts.active
    return 0


def _resident(options: EngineOptions, model: ModelSize) -> dict[str, int]:
    """What a resident engine holds besides its weights, on a GPU of any size."""
    buffers, requests = options.buffers(HUGE_GPU), int(options.running_requests(HUGE_GPU))
    assert buffers is not None
    found = {"KV cache": int(options.token_bytes * options.number(TOKENS, 0))}
    states = options.fixed_states(HUGE_GPU)
    if states:
        found["recurrent states"] = int(states + 1) * options.state_bytes
    found["buffers"] = buffers.with_weights + buffers.peak(
        slots=requests,
        requests=requests,
        chunk=options.prefill_chunk(HUGE_GPU),
        prefill_graphs=True,
    )
    # An update and its checksums stage one tensor at a time.
    found["loading"] = model.vocab_size * model.dim * options.item_bytes
    return found | {"runtime": GPU_CONTEXT + options.allowance(HUGE_GPU)}
