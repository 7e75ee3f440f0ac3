"""Samples and scores the answers of one policy to the evaluation sets."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from torchtitan_rl_ft.base.concurrency.tasks import all_or_none
from torchtitan_rl_ft.config.derived.evaluation import Sampling
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.config.sections.environment import LOWEST
from torchtitan_rl_ft.rollout.episode import Episode, GroupDropped
from torchtitan_rl_ft.rollout.evaluation.sets import EvaluationSet
from torchtitan_rl_ft.rollout.group_rollout import GroupRollout
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.rollout.replies import Evaluated
from torchtitan_rl_ft.rollout.transcript import Transcript
from torchtitan_rl_ft.rollout.wrong_engines.probes import EvaluationProbes
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.plugins.retries import CallsKeepFailing
from torchtitan_rl_ft.task.rewards.scores import RewardLog


@dataclass(slots=True)
class Answer:
    eval_set: str
    number: int
    """Of the prompt, in its set."""

    sample: int
    prompt: Prompt
    response: str | None = None
    reward: float | None = None
    log: RewardLog = field(default_factory=dict)
    failed: str = ""
    """The error of its generation, environment or reward. It then has no reward, unless it is
    `blamed`."""

    blamed: bool = False
    """It has the error reward, and is wrong."""

    at_floor: bool = False
    """That reward is "lowest". An answer may have no group, so it gets the series' lowest."""

    tokens: int = 0
    """Those that the model sampled, in all turns."""

    truncated: bool = False
    transcript: Transcript | None = None


async def sample_answers(
    rollout: GroupRollout,
    sets: Sequence[EvaluationSet],
    version_number: int,
    config: Sections,
    max_groups: int,
    probes: EvaluationProbes,
    on_progress: Callable[[int], None] = lambda answered: None,
) -> list[Answer]:
    """In no fixed order. A prompt's k answers are split into groups of the size that training
    uses, so that no request, reward call or number of open episodes grows with k."""
    size, numbers = config.rl.samples_per_prompt, itertools.count()
    answers: list[Answer] = []

    def groups_of(sampling: Sampling) -> Iterator[list[Answer]]:
        for each in (each for each in sets if each.sampling == sampling):
            for number, prompt in enumerate(each.prompts):
                for first in range(0, each.samples, size):
                    samples = range(first, min(first + size, each.samples))
                    yield [Answer(each.name, number, sample, prompt) for sample in samples]

    async def work(groups: Iterator[list[Answer]], sampling: Sampling) -> None:
        for group in groups:
            evaluated = Evaluated(version_number, sampling, group[0].eval_set, group[0].sample)
            await _fill(group, rollout, f"eval-{version_number}-{next(numbers)}", evaluated, probes)
            answers.extend(group)
            on_progress(len(answers))

    samplings = dict.fromkeys(each.sampling for each in sets)
    rollout.begin_evaluation()
    try:
        # A greedy request changes what SGLang draws for the seeds in its batch.
        for sampling in samplings:
            groups = groups_of(sampling)
            await all_or_none(work(groups, sampling) for _ in range(max_groups))
    except CallsKeepFailing as e:
        done = {(answer.eval_set, answer.number, answer.sample) for answer in answers}
        for group in itertools.chain(*map(groups_of, samplings)):
            left = (a for a in group if (a.eval_set, a.number, a.sample) not in done)
            answers.extend(replace(answer, failed=str(e)) for answer in left)
    return answers


async def _fill(
    answers: list[Answer],
    rollout: GroupRollout,
    name: str,
    evaluated: Evaluated,
    probes: EvaluationProbes,
) -> None:
    partial = PartialGroup(len(answers))
    try:
        group = await rollout.run(name, answers[0].prompt, partial, evaluated=evaluated)
        for episode in partial.episodes:
            answers[episode.index].failed = _error_of(episode)
    except GroupDropped as e:
        for answer in answers:
            answer.failed = str(e)
        return
    finally:
        for episode in partial.episodes:
            answers[episode.index].transcript = episode.transcript
            answers[episode.index].blamed = episode.blamed
            answers[episode.index].at_floor = episode.penalty == LOWEST
            probes.add(episode, evaluated.sampling)
        partial.close()
    for i, sample in zip(group.episode_of, group.samples, strict=True):
        answers[i].tokens += sample.sampled_tokens
    for i, answer in enumerate(answers):
        answer.response, answer.log = group.responses[i].text, group.sample_logs[i]
        answer.truncated = group.samples[group.episode_of.index(i)].finish_reason == "length"
        if math.isfinite(group.rewards[i]):
            answer.reward = group.rewards[i]


def _error_of(episode: Episode) -> str:
    played = episode.transcript
    return episode.failure or (played.error if played and episode.blamed else "")
