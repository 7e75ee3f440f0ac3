"""Estimates how long GPUs take to generate a batch, to train on it, and to serve the new weights.

Decoding is bound by memory bandwidth; training_time.py has the trainers' side. The rates are not
measured (rates.py), so the times are good only for comparing them with each other.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from torchtitan_rl_ft.config.derived.published import ITEM_BYTES
from torchtitan_rl_ft.config.planning import engine_memory
from torchtitan_rl_ft.config.planning.concurrency import training_groups
from torchtitan_rl_ft.config.planning.engine_options import FILL, EngineOptions, mean_context
from torchtitan_rl_ft.config.planning.job_plan import JobPlan, Nodes, RoleSet
from torchtitan_rl_ft.config.planning.model_sizes import image_tokens
from torchtitan_rl_ft.config.planning.rates import (
    APPLY_BYTES_PER_S,
    BYTES_PER_S,
    ENCODE_BYTES_PER_S,
    FLOPS,
    INSTALL_BYTES_PER_S,
    PATCH_SHARE,
    RDMA_BYTES_PER_S,
    TCP_BYTES_PER_S,
    Ranks,
)
from torchtitan_rl_ft.config.planning.sample_costs import moving_pays, part_size, splitting_pays
from torchtitan_rl_ft.config.planning.shared_memory import published_dtype
from torchtitan_rl_ft.config.planning.training_time import TrainingTime, attention_flops
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import ModelSize


class StepTime(NamedTuple):
    generation_s: float
    """With the wait for the longest response, and the engines' pause for an install."""

    training_s: float
    transfer_s: float = 0.0
    """To bring a version to the engines' nodes."""


def step_time(
    job: Resolved, model: ModelSize, gpu_bytes: int, nodes: Nodes | None = None, node_gpus: int = 0
) -> StepTime | None:
    """None unless the job has trainers, and starts all its engines itself. On a cluster, `nodes`
    has those of each role. Before the roles are placed, `node_gpus` is the size of a node."""
    plan, rollout, nodes = JobPlan.of(job.sections), job.sections.rollout, nodes or {}

    def per_node(roles: RoleSet) -> int:
        spanned = max((len(set(nodes.get(name, ()))) for name in roles.names), default=0)
        if spanned or not plan.on_cluster:
            return roles.ranks // max(1, spanned)
        return min(roles.ranks_per_node, node_gpus or roles.ranks)

    engines = []
    for roles in plan.engines:
        group = roles.group
        if group and group.role in ("regular", "decode"):
            engine = engine_memory.engine(job, group, model, on_gpu=True)
            engines.append((engine, per_node(roles), roles.count))
    total = sum(n for *_, n in engines)
    if not total or rollout.external_urls or not plan.publishes:
        return None
    # The router gives faster engines more than an even share.
    speed = sum(n / _generation_s(job, model, e, gpu_bytes, total, k) for e, k, n in engines)
    training = TrainingTime(job, model, plan.trainers, per_node(plan.trainers))
    return StepTime(total / speed, training.total_s, _transfer_s(job, model, nodes))


def _generation_s(
    job: Resolved,
    model: ModelSize,
    engine: engine_memory.EngineMemory,
    gpu_bytes: int,
    engines: int,
    per_node: int,
) -> float:
    """The busiest engine's time for its share of a batch. It has `per_node` ranks on each node."""
    rl, rollout, options = job.sections.rl, job.sections.rollout, engine.options
    sharding, schedulers = options.sharding, options.sharding.attention_groups
    groups, (splits, moves) = training_groups(job), _spreading(job, model, options.seeded)
    size = part_size(rl.samples_per_prompt, engines) if splits else rl.samples_per_prompt
    parts = math.ceil(rl.samples_per_prompt / size)  # each prefills the prompt
    units = groups * (rl.samples_per_prompt if moves else parts)
    share = math.ceil(units / engines) / units
    samples, context = rl.groups_per_step * rl.samples_per_prompt * share, mean_context(rollout)
    longest, weights = rollout.max_response_tokens, engine.device["weights"]
    room = engine.cached_samples(gpu_bytes, context)
    running = max(1, min(groups * rl.samples_per_prompt * share, schedulers * room))
    tokens, prompt = samples * FILL * longest, FILL * rollout.max_prompt_tokens
    prompts = rl.groups_per_step * math.ceil(groups * parts / engines) / groups
    # SGLang deals a part's samples to the attention groups.
    prompts *= min(size, schedulers) if options.has_prefix_cache(gpu_bytes) else size
    passes, prefills = tokens / running, [(prompts, prompt)]
    if rl.mode == "async":  # the longest response runs beside later batches, and through installs
        passes = max(passes, longest / max(1, rl.max_policy_age))
        prefills.append((0 if rollout.pause_mode == "in_place" else tokens / passes, context))
    else:
        passes = max(passes, FILL * longest) + (1 - FILL) * longest
    unread = (model.served - model.used_by(tokens / passes)) // sharding.shards
    read = passes * (weights - unread * options.item_bytes)
    in_window = min(kind.attended(context) for kind in model.attention) / context
    cached = context * sharding.token_values(model, in_window) * options.cache_item_bytes
    read += tokens * (cached + 2 * options.state_bytes) / schedulers
    flops = sum(n * t * (2 * model.used_by(1) + attention_flops(model, t)) for n, t in prefills)
    tokens += sum(n * t for n, t in prefills)
    return (
        read / BYTES_PER_S
        + flops / sharding.shards / FLOPS
        + _collectives_s(model, options, per_node, passes, tokens)
        + weights / INSTALL_BYTES_PER_S
    )


def _collectives_s(
    model: ModelSize, options: EngineOptions, per_node: int, passes: float, tokens: float
) -> float:
    """In each layer, the ranks sum the results of attention and then of the MLP. Attention groups
    sum only their own tokens, but then gather those of all groups. A sum moves its bytes twice."""
    sharding = options.sharding
    heads, all_ranks = Ranks(sharding.attention_ranks, per_node), Ranks(sharding.tensor, per_node)
    byte_s = 2 * (heads.byte_s / sharding.attention_groups + all_ranks.byte_s)
    latency_s = heads.latency_s + all_ranks.latency_s * min(2, sharding.attention_groups)
    layer_s = tokens * model.dim * options.item_bytes * byte_s + passes * latency_s
    return model.layers / sharding.pipeline * layer_s


def _spreading(job: Resolved, model: ModelSize, seeded: bool) -> tuple[bool, bool]:
    """Whether serving splits a prompt group when it arrives, and whether it moves its samples."""
    rollout = job.sections.rollout
    if rollout.max_response_tokens <= rollout.stream_interval_tokens:
        return False, False
    lengths = FILL * rollout.max_prompt_tokens, FILL * rollout.max_response_tokens
    shares_more = job.sections.environments or image_tokens(job, model)
    return not shares_more and splitting_pays(*lengths), not seeded and moving_pays(*lengths)


def transfer_rounds(nodes: Nodes) -> int:
    """How many transfers in a row bring a version from one replica group to every engine. Each
    node that has received it sends it on."""
    served = {node for role, own in nodes.items() if role.startswith("engine-") for node in own}
    rounds = 0
    for writers in (set(own) for role, own in nodes.items() if role.startswith("trainer-") and own):
        receivers = served - writers if len(writers) == 1 else served
        rounds = max(rounds, math.ceil(math.log2(1 + len(receivers) / len(writers))))
    return rounds


def allows_rdma(job: Resolved) -> bool:
    """Whether versions may travel by RDMA."""
    return job.sections.weights.allows_rdma and job.sections.rollout.weight_transport != "disk"


def sends_patches(job: Resolved) -> bool:
    """Whether versions travel as patches. Nearly all float32 weights change in each step."""
    sections, is_16_bit = job.sections, ITEM_BYTES[published_dtype(job, on_cpu=False)] == 2
    return (
        is_16_bit and not sections.weights.uses_nixl and sections.rollout.weight_transport != "disk"
    )


def _version_bytes(job: Resolved, model: ModelSize) -> int:
    return model.published * ITEM_BYTES[published_dtype(job, on_cpu=False)]


def update_bytes(job: Resolved, model: ModelSize) -> float:
    """What a node receives for each version but its first."""
    return _version_bytes(job, model) * (PATCH_SHARE if sends_patches(job) else 1)


def _transfer_s(job: Resolved, model: ModelSize, nodes: Nodes) -> float:
    rounds, version = transfer_rounds(nodes), _version_bytes(job, model)
    wire_s = update_bytes(job, model) / (RDMA_BYTES_PER_S if allows_rdma(job) else TCP_BYTES_PER_S)
    if not (rounds and sends_patches(job)):
        return rounds * wire_s
    # The nodes of the publishing group encode their parts once, while they send them.
    writers = min(
        len(set(own)) for role, own in nodes.items() if role.startswith("trainer-") and own
    )
    round_s = max(wire_s, version / APPLY_BYTES_PER_S)
    return max(round_s, version / writers / ENCODE_BYTES_PER_S) + (rounds - 1) * round_s
