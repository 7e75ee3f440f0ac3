"""Estimates how long GPUs take to generate a batch, to train on it, and to serve the new weights.

Decoding is bound by memory bandwidth, and training by arithmetic. The rates are allowances for an
H100, not measurements, so the times are good only for comparing them with each other.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from torchtitan_rl_ft.config.derived.published import ITEM_BYTES
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.planning import engine_memory
from torchtitan_rl_ft.planning.concurrency import training_groups
from torchtitan_rl_ft.planning.context_degrees import DEGREE as CONTEXT_DEGREE
from torchtitan_rl_ft.planning.engine_options import FILL, mean_context
from torchtitan_rl_ft.planning.job_plan import JobPlan, Nodes
from torchtitan_rl_ft.planning.model_sizes import image_tokens
from torchtitan_rl_ft.planning.sample_costs import moving_pays, part_size, splitting_pays
from torchtitan_rl_ft.planning.shared_memory import published_dtype
from torchtitan_rl_ft.platform import fla_package

BYTES_PER_S = 2.5e12
FLOPS = 4e14
INSTALL_BYTES_PER_S = 4e9
"""To load weights from host memory into one GPU, and to hash them."""

UNFUSED_RECURRENCE_BYTES = 320
"""What a recurrent layer moves in one pass without flash-linear-attention, for each element of a
token's keys and values. A fit to the operators of Qwen3.5-4B on meta tensors."""

TCP_BYTES_PER_S, RDMA_BYTES_PER_S = 25e9 / 8, 200e9 / 8
NVLINK_BYTES_PER_S = 2e11


class StepTime(NamedTuple):
    generation_s: float
    """With the wait for the longest response, and the engines' pause for an install."""

    training_s: float
    transfer_s: float = 0.0
    """To bring a version to the engines' nodes."""


def step_time(
    job: Resolved, model: ModelSize, gpu_bytes: int, nodes: Nodes | None = None
) -> StepTime | None:
    """None unless the job has trainers, and starts all its engines itself. On a cluster, `nodes`
    has those of each role."""
    plan, rl, rollout = JobPlan.of(job.sections), job.sections.rl, job.sections.rollout
    engines = []
    for roles in plan.engines:
        if (group := roles.group) and group.role in ("regular", "decode"):
            engine = engine_memory.engine(job, group, model, on_gpu=True)
            engines.append((engine, engine.options.sharding.copies * roles.count))
    total = sum(n for _, n in engines)
    if not total or rollout.external_urls or not plan.publishes:
        return None
    samples = rl.groups_per_step * rl.samples_per_prompt
    prompt, response = FILL * rollout.max_prompt_tokens, FILL * rollout.max_response_tokens
    # The router gives faster engines more than an even share.
    speed = sum(n / _generation_s(job, model, e, gpu_bytes, total) for e, n in engines)
    # The backward pass costs as much as two forward passes, or one if the weights are frozen.
    passes = 2 if model.adapter else 3
    passes += (job.get("activation_checkpoint.mode") == "full") + (rl.kl_coef > 0)
    passes += 1 - 1 / rl.updates_per_batch  # the old log-probs of the later updates
    token_s = _token_s(model) + _exchange_s(model, job.get(CONTEXT_DEGREE))
    training_s = token_s * passes * samples * (prompt + response)
    ranks = plan.trainers.total_ranks
    transfer_s = _transfer_s(job, model, nodes or {})
    return StepTime(total / speed, training_s / ranks, transfer_s)


def _token_s(model: ModelSize) -> float:
    """A trainer's time for one token in one forward pass."""
    r = model.recurrence
    unfused = 0 if fla_package.installed() else r.layers * r.heads * (r.key_dim + r.value_dim)
    return 2 * model.used_by(1) / FLOPS + unfused * UNFUSED_RECURRENCE_BYTES / BYTES_PER_S


def _exchange_s(model: ModelSize, degree: int) -> float:
    """What context parallelism adds: queries, keys, values and outputs change ranks in bfloat16."""
    return 4 * model.layers * (model.q_dim + model.kv_dim) * (1 - 1 / degree) / NVLINK_BYTES_PER_S


def _generation_s(
    job: Resolved,
    model: ModelSize,
    engine: engine_memory.EngineMemory,
    gpu_bytes: int,
    engines: int,
) -> float:
    """The busiest engine's time for its share of a batch."""
    rl, rollout = job.sections.rl, job.sections.rollout
    groups, (splits, moves) = training_groups(job), _spreading(job, model, engine.options.seeded)
    size = part_size(rl.samples_per_prompt, engines) if splits else rl.samples_per_prompt
    parts = math.ceil(rl.samples_per_prompt / size)  # each prefills the prompt
    units = groups * (rl.samples_per_prompt if moves else parts)
    share = math.ceil(units / engines) / units
    samples, context = rl.groups_per_step * rl.samples_per_prompt * share, mean_context(rollout)
    longest, weights = rollout.max_response_tokens, engine.device["weights"]
    room = min(engine.cache_tokens(gpu_bytes) / context, engine.most_requests(gpu_bytes))
    running = max(1, min(groups * rl.samples_per_prompt * share, room))
    tokens = samples * FILL * longest
    passes, prefilled = tokens / running, FILL * rollout.max_prompt_tokens * rl.groups_per_step
    prefilled *= math.ceil(groups * parts / engines) / groups
    if rl.mode == "async":  # the longest response runs beside later batches, and through installs
        passes = max(passes, longest / max(1, rl.max_policy_age))
        prefilled += 0 if rollout.pause_mode == "in_place" else tokens / passes * context
    else:
        passes = max(passes, FILL * longest) + (1 - FILL) * longest
    read = passes * weights * model.used_by(tokens / passes) / model.published
    read += tokens * (context * engine.token_bytes + 2 * engine.options.state_bytes)
    prefill = 2 * model.used_by(1) * prefilled / engine.options.sharding.shards
    return read / BYTES_PER_S + prefill / FLOPS + weights / INSTALL_BYTES_PER_S


def _spreading(job: Resolved, model: ModelSize, seeded: bool) -> tuple[bool, bool]:
    """Whether serving splits a prompt group when it arrives, and whether it moves its samples."""
    rollout = job.sections.rollout
    if rollout.router == "smg" or rollout.max_response_tokens <= rollout.stream_interval_tokens:
        return False, False
    lengths = FILL * rollout.max_prompt_tokens, FILL * rollout.max_response_tokens
    shares_more = job.sections.environment.key or image_tokens(job, model)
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
    """Whether versions may travel by RDMA. UCX names such a device with a port, as in mlx5_0:1."""
    weights = job.sections.weights
    named = weights.ucx_devices == "all" or ":" in weights.ucx_devices
    return named and weights.ucx_tls != "tcp" and job.sections.rollout.weight_transport != "disk"


def _transfer_s(job: Resolved, model: ModelSize, nodes: Nodes) -> float:
    version = model.published * ITEM_BYTES[published_dtype(job, on_cpu=False)]
    rate = RDMA_BYTES_PER_S if allows_rdma(job) else TCP_BYTES_PER_S
    return transfer_rounds(nodes) * version / rate
