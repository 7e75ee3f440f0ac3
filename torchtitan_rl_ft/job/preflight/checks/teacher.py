"""Checks that a job's teacher can score the policy's samples."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.config.derived.converted_model import converted_preview
from torchtitan_rl_ft.config.derived.frozen_models import (
    UNUSED_BY_INPUT,
    frozen_context,
    frozen_preview,
)
from torchtitan_rl_ft.config.derived.groups import teacher_group
from torchtitan_rl_ft.config.derived.model_folder import model_errors, model_folder
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments
from torchtitan_rl_ft.config.planning.placement import engine_arguments
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.job.preflight.findings import Finding, mistake, refusal
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.platform import sglang_cpu

if TYPE_CHECKING:
    from tokenizers import Tokenizer

PROBES = ("It's a tokenizer's job.", "1234567+89", "def f(x):\n    return x\n\n", "Größe 你好")
"""Texts that tokenizers with one vocabulary may still split differently."""


def fits_policy(start: Start) -> Iterator[Finding]:
    """Check that the teacher's context holds a sample, and that it reads the policy's tokens
    alike."""
    job, group = start.job, teacher_group(start.job.sections)
    if group is None or not start.plan.generates:
        return
    folder = frozen_preview(job.run_folder, group)
    try:
        found = list(map(refusal, _too_short(job, group, folder)))
        if start.has_model:
            found += _other_tokens(start, folder)
    except ModelConfigError as e:
        found = [refusal(like(e, str(e)))]
    for finding in found:
        text = like(finding.text, f"{job.where('rl.teacher')}: {finding.text}")
        yield replace(finding, text=text)


def _too_short(job: Resolved, group: EngineGroup, folder: Path) -> Iterator[str]:
    """Yield why the teacher's engines cannot take the longest sample."""
    rollout = job.sections.rollout
    longest = rollout.max_prompt_tokens + rollout.max_response_tokens
    base = () if job.on_gpus else sglang_cpu.ARGUMENTS
    arguments = SGLangArguments([*base, *engine_arguments(rollout, group)])
    context = frozen_context(rollout, group, folder)
    cache = arguments.value("--max-total-tokens") or ""
    remedy = f"add --context-length={longest} to its engine_args"
    if context != arguments.context_length():
        remedy = "choose another teacher"
    too_long = (
        f"which is too short to score a sample of {longest}: lower rollout.max_prompt_tokens or "
        "rollout.max_response_tokens"
    )
    if context is not None and context < longest:
        yield f"the teacher has a context of {context} tokens, {too_long}, or {remedy}"
    elif cache.isdecimal() and int(cache) < longest + UNUSED_BY_INPUT:
        yield (
            f"the teacher has a cache of {cache} tokens, {too_long}, or add "
            f"--max-total-tokens={longest + UNUSED_BY_INPUT} to its engine_args"
        )


def _other_tokens(start: Start, folder: Path) -> Iterator[Finding]:
    """Refuse a teacher with another tokenizer, or with other tokens to end a reply.

    The teacher reads token ids, so its chat template and its further tokens do not matter.
    """
    from torchtitan_rl_ft.models.tokenizer import load_tokenizer  # slow to import
    from torchtitan_rl_ft.task.chat.codec import configured_ends, reply_ends

    job = start.job
    with tempfile.TemporaryDirectory() as scratch, model_errors(job):
        own = model_folder(job)
        if not start.is_real:
            own = converted_preview(job, Path(scratch), required=True)
        policy = load_tokenizer(own)
        ours = reply_ends(own, policy, in_chat=job.sections.data.apply_chat_template)
    if not (folder / "tokenizer.json").is_file():
        raise ModelConfigError(f"{folder} has no tokenizer.json: save its tokenizer there")
    teacher = load_tokenizer(folder)
    difference = _tokenizer_difference(policy, teacher)
    if difference:
        yield refusal(
            f"{folder} has another tokenizer than the policy: {difference}. Choose a teacher "
            "from the policy's model family"
        )
        return
    theirs = configured_ends(folder, teacher)
    if ours and theirs and theirs.isdisjoint({*ours, *job.sections.rollout.stop_token_ids}):
        yield mistake(
            f"{folder} ends a reply with {_tokens(teacher, theirs)}, and the policy with "
            f"{_tokens(policy, ours)}, so the policy would learn not to stop. Choose another "
            "teacher, or add the teacher's end token to rollout.stop_token_ids",
            ("rl.teacher", "rollout.groups", "rollout.stop_token_ids"),
        )


def _tokens(tokenizer: Tokenizer, ids: set[int]) -> str:
    return " or ".join(f"{tokenizer.id_to_token(i)!r} (id {i})" for i in sorted(ids))


def _tokenizer_difference(policy: Tokenizer, teacher: Tokenizer) -> str | None:
    """Describe one token or text on which the two tokenizers disagree, or return None."""
    wrong = policy.get_vocab().items() - teacher.get_vocab().items()
    if wrong:
        index, token = min((index, token) for token, index in wrong)
        other = teacher.id_to_token(index)
        return (
            f"{len(wrong)} of {policy.get_vocab_size()} tokens differ; id {index} is {token!r} for "
            f"the policy and {'unknown' if other is None else repr(other)} for the teacher"
        )
    for text in PROBES:
        ours, theirs = (t.encode(text, add_special_tokens=False) for t in (policy, teacher))
        if ours.ids != theirs.ids:
            return f"it splits {text!r} into {theirs.tokens}, and the policy into {ours.tokens}"
    return None
