"""Makes room in an engine's context for the job's longest sample."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from torchtitan_rl_ft.config.derived.frozen_models import frozen_context
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments
from torchtitan_rl_ft.config.sections import EngineGroup, RolloutSection
from torchtitan_rl_ft.models.hf_config import read_hf_config
from torchtitan_rl_ft.models.served_model import text_config

UNUSED_TOKENS = 2
"""SGLang ends a response this many tokens before the end of its context."""

UNUSED_BY_INPUT = 7
"""SGLang refuses an input that leaves fewer tokens of its context or its cache free."""


def widened_context(
    rollout: RolloutSection, arguments: Sequence[str], model: Path, *, frozen: EngineGroup | None
) -> tuple[list[str], dict[str, str]]:
    """The arguments and variables to add if the longest sample fits the context, but SGLang would
    cut it short. The added positions are never computed, so they may exceed the model's. A
    `frozen` engine may be a teacher, whose input is a whole training sample. It does not inherit
    the policy's context length."""
    try:
        positions = text_config(read_hf_config(model)).get("max_position_embeddings")
        given = SGLangArguments(arguments).context_length()
        context = frozen_context(rollout, frozen, model) if frozen and given else given or positions
    except ValueError:  # SGLang reports an unreadable file
        return [], {}
    longest = rollout.longest_sample
    if frozen:
        longest = rollout.max_prompt_tokens + rollout.max_response_tokens
    needed = longest + (UNUSED_BY_INPUT if frozen else UNUSED_TOKENS)
    if context is None or not longest <= context < needed:
        return [f"--context-length={context}"] if given and given != context else [], {}
    beyond_model = positions is not None and longest <= positions < needed
    variables = {"SGLANG_ALLOW_OVERWRITE_LONGER_CONTEXT_LEN": "1"} if beyond_model else {}
    return [f"--context-length={needed}"], variables
