"""Keys that release 5b6c6ea did not have. Its run folders and serving sessions lack them, so a
stored configuration without one means the default. List every new key here."""

from __future__ import annotations

_SECTIONS = frozenset({"cluster", "data", "environment", "export", "lora"})
_KEYS = frozenset(
    {
        "job.layout",
        "job.use_gpus",
        "model.revision",
        "observability.event_detail_mb",
        "observability.log_mb",
        "recovery.below_minimum_timeout_s",
        "recovery.fork_server",
        "recovery.logprob_tolerance",
        "recovery.parked_retry_s",
        "recovery.regenerate_batches",
        "rl.advantage_function",
        "rl.clip_against",
        "rl.dynamic_sampling",
        "rl.entropy_coef",
        "rl.epochs",
        "rl.eval_interval",
        "rl.eval_samples_per_prompt",
        "rl.eval_temperature",
        "rl.eval_top_k",
        "rl.eval_top_p",
        "rl.isolate_rewards",
        "rl.loss_function",
        "rl.mask_truncated",
        "rl.max_reward_failures",
        "rl.overlong_buffer_tokens",
        "rl.overlong_penalty",
        "rl.reward_timeout_s",
        "rl.reward_weights",
        "rl.reward_workers",
        "rl.skip_zero_gradient",
        "rl.updates_per_batch",
        "rollout.eval_max_response_tokens",
    }
)


def was_added(path: str) -> bool:
    return path in _KEYS or path.partition(".")[0] in _SECTIONS
