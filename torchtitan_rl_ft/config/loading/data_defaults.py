"""Defaults of a job with a pretrained model, `data.path` or an environment. The plain defaults suit
the tiny model."""

from __future__ import annotations

from typing import Any

ROW_MULTIPLE = 128
"""training.seq_len is the longest prompt plus response, rounded up to a multiple of this."""

DATA_DEFAULTS: dict[str, Any] = {
    "fault_tolerance.enable": True,
    "rl.reward": "exact_match",
    "rl.eval_interval": 10,
    "rollout.max_prompt_tokens": 1024,
    "rollout.max_response_tokens": 1024,
}

NEW_RUN_DEFAULTS = {"training.local_batch_size": 1, "checkpoint.keep_latest_k": 3}
"""In a run that began without them, they would change its random numbers and remove checkpoints."""

REAL_SIZE_DEFAULTS: dict[str, Any] = {
    **NEW_RUN_DEFAULTS,
    "rollout.request_timeout_s": 1800.0,
    # A GPU engine's first start compiles kernels and captures CUDA graphs.
    "rollout.engine_start_timeout_s": 1200.0,
    "rollout.health_check_first_wait": 60.0,
    "rollout.health_check_interval": 60.0,
    "rollout.health_check_timeout": 120.0,
    "recovery.batch_wait_timeout_s": 3600.0,
    # A group waits in the all-reduce until the slowest one has finished its backward pass.
    "fault_tolerance.process_group_timeout_ms": 240_000,
    "fault_tolerance.manager_timeout_s": 300,
    "comm.train_timeout_seconds": 300,
    "comm.init_timeout_seconds": 600,
    # With a real model, the transfer is most of any heal.
    "fault_tolerance.heal_warn_share": 1.0,
}

TINY_MODEL_LIMITS = {"rollout.max_prompt_tokens": 256, "rollout.max_response_tokens": 16}
"""The tiny model has only 512 positions."""

EPISODE_LIMITS = {"rollout.max_prompt_tokens": 2048, "rollout.max_response_tokens": 4096}
"""An episode's prompt holds the tools' schemas, and its response all replies and observations."""

TINY_MODEL_EPISODE_LIMITS = {"rollout.max_prompt_tokens": 384, "rollout.max_response_tokens": 128}

NUMBERED_ROWS = "torchtitan_rl_ft.rollout.tasks.numbered:NumberedRows"

TASK_DEFAULTS: dict[str, Any] = {"rl.reward": [], "rl.data_source": NUMBERED_ROWS}
"""With a factory or an agent."""


def episode_partial_interval(max_response_tokens: int) -> int:
    """An episode's replies are short, so the plain interval would keep nothing of an open one."""
    return min(256, max(16, max_response_tokens // 32))
