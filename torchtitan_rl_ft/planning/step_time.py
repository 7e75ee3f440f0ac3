"""Estimates how long GPUs take to generate a batch and to train on it.

Decoding is bound by memory bandwidth, and training by arithmetic. The rates are allowances for an
H100, not measurements, so the two times are good only for comparing them with each other.
"""

from __future__ import annotations

from typing import NamedTuple

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.planning import memory
from torchtitan_rl_ft.planning.placement import engine_arguments, engine_ranks

BYTES_PER_S = 2.5e12
FLOPS = 4e14
FILL = 0.6
"""The assumed length of prompts and responses, as a share of their limits."""


class StepTime(NamedTuple):
    generation_s: float
    training_s: float


def step_time(job: Resolved, model: ModelSize, gpu_bytes: int) -> StepTime | None:
    """None unless the job has trainers, and starts all its engines itself."""
    rl, rollout, ft = job.sections.rl, job.sections.rollout, job.sections.fault_tolerance
    engines = []
    for group in engine_groups(rollout):
        if group.role in ("regular", "decode"):
            arguments = engine_arguments(rollout, group)
            copies = engine_ranks(arguments) // engine_ranks([*arguments, "--dp-size=1"])
            engines += [memory.engine(job, group, model, on_gpu=True)] * copies * group.engines
    if not engines or rollout.external_urls or debug_mode(rollout) is not DebugMode.NONE:
        return None
    samples = rl.groups_per_step * rl.samples_per_prompt
    prompt, response = FILL * rollout.max_prompt_tokens, FILL * rollout.max_response_tokens
    context = prompt + response / 2
    offered = min(samples, rollout.max_concurrent_groups * rl.samples_per_prompt) / len(engines)
    tokens_per_s = 0.0
    for engine in engines:
        running = min(offered, max(1, engine.cache_tokens(gpu_bytes) / context))
        weights = engine.device["weights"] * model.used_by(running) / model.published
        read = weights / running + context * engine.token_bytes
        tokens_per_s += BYTES_PER_S / read
    # The backward pass costs as much as two forward passes, or one if the weights are frozen.
    passes = 2 if model.adapter else 3
    passes += (job.get("activation_checkpoint.mode") == "full") + (rl.kl_coef > 0)
    passes += 1 - 1 / rl.updates_per_batch  # the old log-probs of the later updates
    flops = 2 * model.used_by(1) * passes * samples * (prompt + response)
    ranks = ft.replica_groups * ft.ranks_per_group
    return StepTime(samples * response / tokens_per_s, flops / (ranks * FLOPS))
