"""The second computation, which convicts or clears a suspected engine.

Every engine continues the suspicious prompts from the weights that the trainers hold. A trainer
group that agrees with one engine there has shown that neither it, nor those prompts, nor the age of
a sample explains another engine's gap.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from statistics import fmean

from torchtitan_rl_ft.journal.specimens import (
    CONTRAST,
    STALE_GAP,
    Scores,
    Specimen,
    allowed_gap,
)
from torchtitan_rl_ft.liveness.clock import Deadline
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed, ServingUnavailable
from torchtitan_rl_ft.rpc.serving import Examine
from torchtitan_rl_ft.version import Version

SAMPLES, TOKENS = 8, 16
"""The continuations of all engines together, and the length of each."""

ANSWER_TIMEOUT_S = 120.0
RETRY_S = 1.0


@dataclass(frozen=True)
class Finding:
    wrong: dict[str, float] = field(default_factory=dict)
    """The gap of each convicted source."""

    peer_gap: float | None = None
    """That of the best engine. None if no trainer group agrees with any."""

    present: frozenset[str] = frozenset()
    """The sources that have continued the prompts."""


def suspicious(specimens: Sequence[Specimen], scores: Scores, excused: float) -> list[int]:
    """The indices of the specimens whose gap calls for a hearing, the largest first."""
    means = {i: fmean(gaps) for i, gaps in enumerate(scores.gaps) if gaps}
    limit = max(scores.limit, excused)
    above = [
        i for i, gap in means.items() if gap > max(limit, 0 if specimens[i].fresh else STALE_GAP)
    ]
    return sorted(above, key=means.__getitem__, reverse=True)


def prompt_of(specimen: Specimen, gaps: Sequence[float]) -> list[int]:
    """The tokens before the one with the largest gap."""
    return specimen.tokens[: gaps.index(max(gaps)) - len(gaps)]


def decide(
    accused: Sequence[Specimen], continued: Sequence[Specimen], answers: Iterable[Scores]
) -> Finding:
    """Each answer scores `accused` and then `continued`. Only the groups that agree with some
    engine count, and a conviction needs all of them."""
    findings = []
    for scores in answers:
        earlier = _by_source(accused, scores.gaps[: len(accused)])
        now = _by_source(continued, scores.gaps[len(accused) :])
        sound = {source: gap for source, (gap, _) in now.items() if gap <= scores.limit}
        wrong = {
            source: gap
            for source, (gap, tokens) in (*now.items(), *earlier.items())
            if gap > allowed_gap(scores.limit, tokens)
            and any(peer != source and gap > CONTRAST * its for peer, its in sound.items())
        }
        if sound:
            findings.append(Finding(wrong, min(sound.values())))
    if not findings:
        return Finding()
    first = findings[0]
    wrong = {s: gap for s, gap in first.wrong.items() if all(s in f.wrong for f in findings)}
    return Finding(wrong, first.peer_gap, frozenset(each.source for each in continued))


def _by_source(
    specimens: Sequence[Specimen], gaps: Sequence[Sequence[float]]
) -> dict[str, tuple[float, int]]:
    """The mean gap and the number of fresh tokens. Equal samples round alike and count once."""
    found: dict[str, dict[tuple[int, ...], Sequence[float]]] = {}
    for specimen, its in zip(specimens, gaps, strict=True):
        if specimen.fresh and its:
            found.setdefault(specimen.source, {})[tuple(specimen.tokens)] = its
    pooled = {source: [g for its in by.values() for g in its] for source, by in found.items()}
    return {source: (fmean(its), len(its)) for source, its in pooled.items()}


async def hear(
    context: RolloutContext, tip: Version, accused: list[Specimen], prompts: list[list[int]]
) -> Finding | None:
    """None if the trainers or serving could not take part. If no engine agrees with the trainers
    and another one is starting, this waits for it."""
    rollout, scoring = context.config.rollout, context.ledger.scoring
    temperature = min((specimen.temperature for specimen in accused), default=1.0)
    request = Examine(
        history_id=tip.history_id,
        prompts=list(map(list, dict.fromkeys(map(tuple, prompts))))[:SAMPLES],
        samples=SAMPLES,
        tokens=TOKENS,
        max_length=rollout.max_prompt_tokens + rollout.max_response_tokens,
        temperature=temperature,
        timeout_s=min(ANSWER_TIMEOUT_S, rollout.request_timeout_s),
    )
    finding, heard = None, set()
    deadline = Deadline(rollout.engine_start_timeout_s)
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
        if (sources := {specimen.source for specimen in continued}) - heard:
            heard |= sources
            if not (answers := await scoring.ask(accused + continued, tip, everyone=True)):
                return None
            finding = decide(accused, continued, answers)
        if not examined.starting or (finding is not None and finding.peer_gap is not None):
            break
        await asyncio.sleep(RETRY_S)
    return finding
