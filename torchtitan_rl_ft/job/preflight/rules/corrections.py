"""Settings under which the loss could not correct for the way that its tokens were sampled."""

from __future__ import annotations

import json
from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.choices import STOCK_TOP_K, can_report_choices, choices_kind
from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments
from torchtitan_rl_ft.config.planning.placement import engine_arguments
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

CENTERING = "rl.score_centering"

_NEED = "the loss needs the tokens that an engine could have sampled"
_NOT_EXTERNAL = (
    f"{_NEED}, which an external server reports only for a rollout.top_k of 2 to {STOCK_TOP_K}; "
    "set that, or use the job's own engines or joined workers"
)


def score_centering(job: CheckedJob) -> Iterator[Finding]:
    """Centering averages the loss over other tokens with the sampled one's advantage. So the loss
    must be linear in the advantage, and computable for tokens that were not sampled."""
    rl, rollout = job.resolved.sections.rl, job.resolved.sections.rollout
    if not rl.score_centering:
        return
    if rl.loss_function:
        yield job.broken("score centering needs a built-in loss", CENTERING, "rl.loss_function")
    elif rl.clip_against == "engine" and rl.loss in ("grpo", "gspo"):
        yield job.broken(
            f"score centering does not suit the clip of {rl.loss}, which depends on the sign of "
            'the advantage; use loss = "tis" or "cispo", or clip_against = "trainer"',
            CENTERING,
            "rl.loss",
            "rl.clip_against",
        )
    if rl.updates_per_batch > 1:
        yield job.broken(
            "score centering needs one update per batch", CENTERING, "rl.updates_per_batch"
        )
    if rl.trust_region:
        yield job.broken(
            "the trust region's mask would bring back the drift that score centering removes; "
            "use one of the two",
            CENTERING,
            "rl.trust_region",
        )
    if rollout.is_greedy:
        yield job.broken(
            "greedy decoding has no distribution over which to center",
            CENTERING,
            "rollout.temperature",
            "rollout.top_k",
        )


def reporting_engines(job: CheckedJob) -> Iterator[Finding]:
    """The engines of the policy must be able to report the choices that the loss needs."""
    rl, rollout = job.resolved.sections.rl, job.resolved.sections.rollout
    if debug_mode(rollout) is DebugMode.TRAIN_ONLY:
        return
    groups = filter(takes_versions, engine_groups(rollout))
    readable = (SGLangArguments.if_readable(engine_arguments(rollout, g)) for g in groups)
    arguments = [each for each in readable if each is not None]
    if any(map(_sets_min_p, arguments)):
        yield refusal(
            "engine_args set min_p in --preferred-sampling-params, for which the loss would not "
            "correct; remove it, and truncate with rollout.top_p or rollout.top_k"
        )
    if rl.score_centering and not can_report_choices(rollout):
        yield job.broken(_NOT_EXTERNAL, CENTERING, "rollout.external_urls")
    if choices_kind(rl, rollout) is None:
        return
    keys = rollout.truncating_keys or [CENTERING]
    if any(each.drafts_ngrams() for each in arguments):
        rule = f"{_NEED}, which SGLang does not report with --speculative-algorithm; remove one"
        yield job.broken(rule, *keys)
    matches_trainer = any(each.value("--rl-on-policy-target") is not None for each in arguments)
    if matches_trainer and not rollout.truncating_keys:
        rule = f"{_NEED}, which SGLang does not report with --rl-on-policy-target; remove one"
        yield job.broken(rule, *keys)


def external_truncation(job: CheckedJob) -> Iterator[Finding]:
    """This is only a mistake, because a stored run cannot change how it samples."""
    rollout = job.resolved.sections.rollout
    if rollout.truncating_keys and not can_report_choices(rollout):
        yield job.mistake(_NOT_EXTERNAL, *rollout.truncating_keys, "rollout.external_urls")


def _sets_min_p(arguments: SGLangArguments) -> bool:
    try:
        return bool(json.loads(arguments.value("--preferred-sampling-params") or "{}").get("min_p"))
    except (ValueError, AttributeError):  # SGLang reports it
        return False
