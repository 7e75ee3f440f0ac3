"""Records which engine sampled each token of a prompt group."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise

import numpy as np
from msgspec import Struct

from torchtitan_rl_ft.base.liveness.thresholds import ENOUGH_TOKENS
from torchtitan_rl_ft.config.derived.windows import in_windows
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.journal.samples import NOT_SAMPLED, Sample, logprob_temperature
from torchtitan_rl_ft.journal.specimens import UNKNOWN, Span, Specimen
from torchtitan_rl_ft.rollout.episode import Episode, TokenSequence


class GroupOrigin(Struct):
    spans: list[Span]
    seen: list[str]
    """The sources whose gaps the training pass measures."""

    specimens: list[Specimen]
    """One for each other source."""

    rewards: list[float]
    """The lowest and the highest. Empty if no sample has one."""

    finished_wall_s: float


def origin_of(
    group_id: int, episodes: Sequence[Episode], config: Sections, *, trained: bool
) -> GroupOrigin | None:
    """`trained` is False if the training pass must not be relied on to see the group."""
    sequences = [(e, sequence) for e in episodes for sequence in e.sequences]
    if not any(sequence.sample.sources for _, sequence in sequences):
        return None
    rl, rollout = config.rl, config.rollout
    judged = {
        e.index: e.reward for e in episodes if e.reward is not None and math.isfinite(e.reward)
    }
    rewards = [min(judged.values()), max(judged.values())] if judged else []
    skips = rl.skip_zero_gradient and not (rl.kl_coef or rl.teacher or rl.entropy_coef)
    trained &= not (skips and len(set(rewards)) < 2) and not in_windows(config.fault_tolerance)
    temperature = logprob_temperature(rollout.temperature, rollout.top_k)
    spans, seen, specimens = [], set(), {}
    for index in sorted(
        range(len(sequences)), key=lambda i: -len(sequences[i][1].sample.output_ids)
    ):
        e, sequence = sequences[index]
        masked = e.index not in judged or (rl.mask_truncated and e.sample.finish_reason == "length")
        for span in spans_of(sequence.sample, len(sequence.prompt_ids), group_id, index):
            spans.append(span)
            if trained and not masked:
                seen.add(span.source)
            elif span.source not in specimens:
                specimens[span.source] = specimen_of(span, sequence, temperature)
    unseen = [specimen for source, specimen in specimens.items() if source not in seen]
    return GroupOrigin(spans, sorted(seen), unseen, rewards, time.time())


def spans_of(
    sample: Sample, prompt_length: int, group_id: int = 0, index: int = 0
) -> Iterator[Span]:
    """The sampled tokens, cut at each observation and each change of source."""
    versions = np.asarray(sample.versions)
    edges = np.flatnonzero(np.diff(versions != NOT_SAMPLED, prepend=False, append=False)).tolist()
    source_at = {end: UNKNOWN for _, end, _ in sample.sources}
    source_at |= {start: source for start, _, source in sample.sources}
    for first, last in zip(edges[::2], edges[1::2], strict=True):
        oldest = int(versions[first:last].min())
        for start, end in pairwise(
            [first, *sorted(i for i in source_at if first < i < last), last]
        ):
            source = source_at.get(start, UNKNOWN)
            yield Span(group_id, index, prompt_length + start, prompt_length + end, source, oldest)


def specimen_of(span: Span, sequence: TokenSequence, temperature: float) -> Specimen:
    """The first tokens of the span, with all that precedes them."""
    prompt, sample = sequence.prompt_ids, sequence.sample
    start = span.start - len(prompt)
    end = min(span.end - len(prompt), start + ENOUGH_TOKENS)
    tokens, logprobs = [*prompt, *sample.output_ids[:end]], list(sample.logprobs[start:end])
    return Specimen(span.source, tokens, logprobs, temperature, span.version)
