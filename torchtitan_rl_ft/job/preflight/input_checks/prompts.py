"""Checks that the model gets a job's prompts whole, and as the user's keys and rows say."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.model_folder import model_errors
from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal, warning
from torchtitan_rl_ft.job.preflight.input_checks.opened import (
    APPLY,
    ARGUMENTS,
    DROP,
    MEASURED_ROWS,
    PIXELS,
    Inputs,
)
from torchtitan_rl_ft.models.served_model import vocabulary_size
from torchtitan_rl_ft.task.data.image_columns import OWN_SIZE_UNUSED
from torchtitan_rl_ft.task.data.rendering import (
    LOOKS_RENDERED,
    OF_KEY_UNAPPLIED,
    OF_ROW_UNAPPLIED,
    Renderer,
)
from torchtitan_rl_ft.task.plugins.protocols import describe_prompt

SHORT_CALL = '<tool_call>\n{"name": "f", "arguments": {"a": 1}}\n</tool_call>'
TOKENS_AFTER_CALL = 12
"""The least for a result and a second reply, with the markup of their turns."""


def ignored_settings(inputs: Inputs) -> Iterator[Finding]:
    """Refuse prompts that are not what the user's keys and rows say, unless the run has them."""
    if not inputs.run_has(ARGUMENTS):
        yield from map(refusal, _unused_arguments(inputs))
    if not inputs.run_has(APPLY):
        yield from map(refusal, _rendered_twice(inputs))
    yield from map(refusal, _ignored_in_rows(inputs))


def missing_embeddings(inputs: Inputs) -> Iterator[Finding]:
    """Refuse a prompt with a token that the model cannot read, unless the run has it."""
    found = list(_tokens_without_embeddings(inputs))
    if found and not inputs.run_has():
        yield from map(refusal, found)


def long_prompts(inputs: Inputs) -> Iterator[Finding]:
    """Refuse a row or an evaluation prompt that the job would lose, unless a key allows it."""
    long = list(inputs.survey.long)
    for each in inputs.held_out:
        for prompt, length in zip(each.prompts, inputs.held_out_lengths[each.name], strict=True):
            if length > inputs.limit_of(prompt):
                long.append((length, prompt.origin or describe_prompt(prompt)))
    if long and not (inputs.stand_in or inputs.resolved.get(DROP)):
        length, origin = max(long)
        yield refusal(
            f"{origin}: the prompt is too long ({length} tokens; prompts like this: "
            f"{len(set(long)):,}): {inputs.length_remedy()}, or set {DROP} = true to leave such "
            "prompts out"
        )


def odd_rows(inputs: Inputs) -> Iterator[Finding]:
    """Pass on what the data set has noticed about its rows."""
    if inputs.dataset is None:
        return
    unfounded = inputs.dataset.template_warnings if inputs.stand_in else ()
    for text in inputs.dataset.warnings:
        if text not in unfounded and not text.endswith(LOOKS_RENDERED):
            yield warning(text)


def kept_mistakes(inputs: Inputs) -> Iterator[Finding]:
    """Warn a run that resumes of what would refuse a new one."""
    if inputs.run_has():
        yield from map(warning, _rendered_twice(inputs))
        yield from map(warning, _unused_arguments(inputs))
        yield from map(warning, _tokens_without_embeddings(inputs))


def lost_prompts(inputs: Inputs) -> Iterator[Finding]:
    """Warn of rows that are skipped, and of long prompts that are dropped although the user has not
    asked for that."""
    found = inputs.survey
    if found.skipped:
        yield warning(
            f"skipping {found.skipped:,} of {found.checked:,} checked rows, which the chat "
            "template refuses"
        )
    if inputs.stand_in or inputs.resolved.origins[DROP].source is not Source.AUTOMATIC:
        return
    parts = {"prompts": ([length for length, _ in found.long], found.checked)}
    for each in inputs.held_out:
        name, lengths = each.name, inputs.held_out_lengths[each.name]
        long = [n for n, p in zip(lengths, each.prompts, strict=True) if n > inputs.limit_of(p)]
        parts[f"prompts of {name}" if name else "evaluation prompts"] = long, len(lengths)
    for what, (long, count) in parts.items():
        if long:
            yield warning(
                f"{len(long)} of {count} {what} are too long (up to {max(long)} tokens) and "
                f"would be dropped: {inputs.length_remedy()}, or confirm with {DROP} = true"
            )


def room_for_calls(inputs: Inputs) -> Iterator[Finding]:
    """Warn of token limits that leave an episode with tools no room to call one."""
    found = (text for view in inputs.by_set.values() for text in _no_room_for_a_call(view))
    yield from map(warning, dict.fromkeys(found))


def _no_room_for_a_call(inputs: Inputs) -> Iterator[str]:
    """Yield each limit of one set that is below the length of a short tool call."""
    environment = inputs.own.sections.environment
    if not (inputs.start or environment).tools or inputs.codec.unknown_tokens(SHORT_CALL):
        return
    call = len(inputs.codec.encode(SHORT_CALL))
    for key, what, needed in (
        ("environment.max_reply_tokens", "", call),
        (
            "rollout.max_response_tokens",
            " with its result and a reply",
            call + TOKENS_AFTER_CALL,
        ),
    ):
        if 0 < inputs.own.get(key) < needed:
            yield (
                f"even a short tool call{what} takes about {needed} tokens: raise "
                f"{inputs.own.where(key)}"
            )


def _ignored_in_rows(inputs: Inputs) -> Iterator[str]:
    """Those of the data's warnings that refuse a run which does not have them yet. A recipe's
    values are for its own data, which the user may have replaced."""
    job, data = inputs.resolved, inputs.dataset
    if data is None or inputs.stand_in or not JobPlan.of(job.sections).trains:
        return

    def is_new(name: str) -> bool:
        in_sets = any(getattr(table, name, None) for table in job.sections.data.sets)
        is_own = in_sets or job.is_own(f"data.{name}")
        keys = [f"data.{name}", "data.sets"] if in_sets else [f"data.{name}"]
        return is_own and not inputs.run_has(*keys)

    if is_new("system_prompt"):
        yield from data.unused_system_prompts(every_row=True)
    if is_new("ignore_columns"):
        yield from data.unknown_ignored_columns()
    endings = [OF_KEY_UNAPPLIED] if is_new("chat_template_kwargs") else []
    if not inputs.run_has():
        endings += [OF_ROW_UNAPPLIED, *([] if job.is_set(PIXELS) else [OWN_SIZE_UNUSED])]
    yield from (text for text in data.warnings if text.endswith(tuple(endings)))


def _rendered_twice(inputs: Inputs) -> list[str]:
    """The prompts that look like a rendered chat, unless the user asks for the template."""
    if inputs.dataset is None or inputs.stand_in or inputs.resolved.is_own(APPLY):
        return []
    return [text for text in inputs.dataset.warnings if text.endswith(LOOKS_RENDERED)]


def _unused_arguments(inputs: Inputs) -> Iterator[str]:
    """Yield the user's template arguments that the chat template does not read.

    A recipe's arguments are for its own model, which the user may have replaced.
    """
    data = inputs.resolved.sections.data
    if inputs.stand_in or not (data.chat_template_kwargs and inputs.resolved.is_own(ARGUMENTS)):
        return
    chat, given = Renderer(data, inputs.context).chat, data.chat_template_kwargs
    used = chat.variables(given) | chat.variables(given | {"tools": []})
    for name in sorted(given.keys() - used):
        hint = near_miss(name, used) or "; remove it"
        yield f"{inputs.resolved.where(ARGUMENTS)}: the chat template does not use '{name}'{hint}"


def _tokens_without_embeddings(inputs: Inputs) -> Iterator[str]:
    """Yield the first prompt with a token that the model has no embedding for.

    Released models have such tokens too. They do no harm unless a prompt has one.
    """
    with model_errors(inputs.resolved):
        embeddings = vocabulary_size(inputs.context.model_path)
    vocabulary = inputs.codec.tokenizer.get_vocab()
    if inputs.stand_in or max(vocabulary.values()) < embeddings:
        return
    held_out = (prompt for each in inputs.held_out for prompt in each.prompts)
    prompts = *inputs.prompts(MEASURED_ROWS), *held_out
    of_reset = max(inputs.start.prompt_ids if inputs.start else (), default=0)
    for prompt, count in zip(prompts, inputs.counts.of(p.text for p in prompts), strict=True):
        last = max(of_reset, count.highest_id)
        if last >= embeddings:
            yield (
                f"{prompt.origin or describe_prompt(prompt)}: the model cannot read "
                f"{inputs.codec.tokenizer.id_to_token(last)!r}, as its tokenizer has "
                f"{len(vocabulary)} tokens and it has {embeddings} embeddings: call "
                "resize_token_embeddings in transformers, and name the saved model in "
                "model.hf_assets_path"
            )
            return
