"""The second computation, which convicts or clears a suspected engine.

All engines take the same test: they continue the suspicious prompts from the weights that the
trainers hold. A peer that passes shows that neither the trainers, nor those prompts, nor the age of
a sample explains another engine's gap. The accused samples are the worst of many, so they are no
part of that test.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, median_low

from torchtitan_rl_ft.journal.specimens import UNKNOWN, Scores, Specimen, allowed_gap
from torchtitan_rl_ft.liveness import thresholds
from torchtitan_rl_ft.liveness.clock import Deadline
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed, ServingUnavailable
from torchtitan_rl_ft.rpc.serving import Examine
from torchtitan_rl_ft.version import Version

MAX_SAMPLES = 32
"""Limits the continuations of all engines together, because every trainer group scores them."""

ANSWER_TIMEOUT_S = 120.0
RETRY_S = 1.0


@dataclass(frozen=True)
class Finding:
    wrong: dict[str, float] = field(default_factory=dict)
    """The gap of each source that fails the test while a peer passes."""

    erred: dict[str, float] = field(default_factory=dict)
    """The gap of each source whose accused samples are wrong beyond doubt."""

    doubtful: bool = False
    """Whether some samples stand out, which a healthy engine's can too."""

    peer_gap: float = 0.0
    """That of the engines that pass."""

    agrees: bool = False
    """Whether some engine is within the tolerance of some trainer group."""


def suspicious(specimens: Sequence[Specimen], scores: Scores, excused: float) -> list[int]:
    """The indices of the specimens whose gap calls for a hearing, the largest first."""
    means = {i: fmean(gaps) for i, gaps in enumerate(scores.gaps) if gaps}
    limit = max(scores.limit, excused)
    stale_limit = max(limit, thresholds.STALE_GAP)
    above = [i for i, gap in means.items() if gap > (limit if specimens[i].fresh else stale_limit)]
    return sorted(above, key=means.__getitem__, reverse=True)


def prompt_of(specimen: Specimen, gaps: Sequence[float]) -> list[int]:
    """The tokens before the one with the largest gap, or fewer, to leave room for the test."""
    left = max(thresholds.TEST_TOKENS, len(gaps) - gaps.index(max(gaps)))
    return specimen.tokens[: -min(left, len(gaps))]


def decide(
    accused: Sequence[Specimen], continued: Sequence[Specimen], answers: Iterable[Scores]
) -> Finding:
    """Judge one round of the test. Each answer scores `accused` and then `continued`.

    Naming an engine needs every trainer group, except one that alone agrees with no engine.
    """
    findings = [_finding(accused, continued, scores) for scores in answers]
    agreeing = [finding for finding in findings if finding.agrees]
    first, *others = agreeing or findings
    return replace(
        first,
        wrong={s: gap for s, gap in first.wrong.items() if all(s in f.wrong for f in others)},
        erred={s: gap for s, gap in first.erred.items() if all(s in f.erred for f in others)},
    )


def _finding(accused: Sequence[Specimen], continued: Sequence[Specimen], scores: Scores) -> Finding:
    tested = _by_source(zip(continued, scores.gaps[len(accused) :], strict=True))
    agrees = any(fmean(gaps) <= scores.limit for gaps in tested.values())
    limit = scores.limit if agrees else max(scores.limit, thresholds.GROSS_GAP)
    passed = {s for s, gaps in tested.items() if _trimmed(gaps) <= allowed_gap(limit, len(gaps))}
    if not passed:
        return Finding()
    peer_gap = fmean(gap for source in passed for gap in tested[source])

    def bar(gaps: list[float], contrast: float = thresholds.CONTRAST) -> float:
        return max(allowed_gap(limit, len(gaps)), contrast * peer_gap)

    wrong = {source: fmean(gaps) for source, gaps in tested.items() if _trimmed(gaps) > bar(gaps)}

    earlier = list(zip(accused, scores.gaps, strict=False))
    fresh = [(specimen, gaps) for specimen, gaps in earlier if specimen.fresh]
    # Neither outliers nor a gap that grows along an answer move the median of its first tokens.
    first_tokens = [(specimen, gaps[: thresholds.TEST_TOKENS]) for specimen, gaps in fresh]
    erred = {}
    for source, gaps in _by_source(first_tokens).items():
        contrast = thresholds.CERTAIN_CONTRAST * max(1, thresholds.ENOUGH_TOKENS / len(gaps))
        if median_low(gaps) > bar(gaps, contrast):
            erred[source] = fmean(gaps)

    fresh_stand_out = any(fmean(gaps) > bar(gaps) for gaps in _by_source(fresh).values())
    doubtful = bool(wrong or erred) or fresh_stand_out
    for source, gaps in _by_source(earlier).items():
        # it has ended, so nothing shows that age is the cause
        has_ended = source not in tested and source != UNKNOWN
        if has_ended and fmean(gaps) > max(thresholds.GROSS_GAP, bar(gaps)):
            doubtful = True

    if passed <= erred.keys():
        erred = {}
    return Finding(wrong, erred, doubtful, peer_gap, agrees)


def _trimmed(gaps: list[float]) -> float:
    """The mean without one outlier for each continuation."""
    return fmean(sorted(gaps, reverse=True)[len(gaps) // thresholds.TEST_TOKENS :])


def _by_source(scored: Iterable[tuple[Specimen, list[float]]]) -> dict[str, list[float]]:
    """Pool the gaps of each source. Equal samples round alike and count once."""
    found: dict[str, dict[tuple[int, ...], list[float]]] = {}
    for specimen, gaps in scored:
        if gaps:
            found.setdefault(specimen.source, {})[tuple(specimen.tokens)] = gaps
    return {source: [g for gaps in by.values() for g in gaps] for source, by in found.items()}


async def hear(
    context: RolloutContext, tip: Version, accused: list[Specimen], prompts: list[list[int]]
) -> Finding | None:
    """Test the engines. One is wrong only if it fails every round. Returns None if the trainers
    or serving could not take part."""
    rollout = context.config.rollout
    n_prompts = thresholds.ENOUGH_TOKENS // thresholds.TEST_TOKENS
    distinct_prompts = [list(prompt) for prompt in dict.fromkeys(map(tuple, prompts))]
    longest = max(len(specimen.tokens) for specimen in accused)  # an evaluation's can be longer
    request = Examine(
        history_id=tip.history_id,
        prompts=(distinct_prompts * n_prompts)[:n_prompts],
        samples=MAX_SAMPLES,
        tokens=thresholds.TEST_TOKENS,
        max_length=max(longest, rollout.max_prompt_tokens + rollout.max_response_tokens),
        temperature=min(specimen.temperature for specimen in accused),
        timeout_s=min(ANSWER_TIMEOUT_S, rollout.request_timeout_s),
    )
    finding = await _round(context, tip, accused, request)
    for _ in range(1, thresholds.TEST_ROUNDS):
        if finding is None or not finding.wrong:
            break
        again = await _round(context, tip, [], request) or Finding()
        still = {source: gap for source, gap in finding.wrong.items() if source in again.wrong}
        finding = replace(finding, wrong=still)
    return finding


async def _round(
    context: RolloutContext, tip: Version, accused: list[Specimen], request: Examine
) -> Finding | None:
    """If no engine agrees with the trainers and another one is starting, this waits for it."""
    scoring, temperature = context.ledger.scoring, request.temperature
    finding = None
    heard = set()
    deadline = Deadline(context.config.rollout.engine_start_timeout_s)
    while context.journal.tip == tip and scoring.holders(tip) and not deadline.expired():
        context.ledger.note_progress()
        try:
            examined = await context.serving.examine(request)
        except ServingUnavailable:
            await asyncio.sleep(RETRY_S)
            continue
        except GenerationFailed:
            break
        continued = [
            Specimen(c.source, request.prompts[c.prompt] + c.output_ids, c.logprobs, temperature)
            for c in examined.continuations
        ]
        sources = {specimen.source for specimen in continued}
        if sources - heard:
            heard |= sources
            answers = await scoring.ask(accused + continued, tip, everyone=True)
            if not answers:
                return None
            finding = decide(accused, continued, answers)
        if not examined.starting or (finding is not None and finding.agrees):
            break
        await asyncio.sleep(RETRY_S)
    return finding
