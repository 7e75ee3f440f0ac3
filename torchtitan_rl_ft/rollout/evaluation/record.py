"""The record of an evaluation: its figures and answers. The work grows with the answers, so it
runs in a thread.

Every mean is first over the answers to a prompt, and then over the prompts. A failed answer is
wrong and gets the lowest reward. One that the reward declined to judge is left out.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Any

from msgspec.structs import asdict

from torchtitan_rl_ft.events import json_text
from torchtitan_rl_ft.journal.drop_kinds import TOO_LONG
from torchtitan_rl_ft.rewards.scores import reward_metrics
from torchtitan_rl_ft.rollout.evaluation.accuracy import accuracy_key, pass_at
from torchtitan_rl_ft.rollout.evaluation.answers import Answer
from torchtitan_rl_ft.rollout.evaluation.sets import EvaluationSet
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy
from torchtitan_rl_ft.rollout.transcript import sums_of


def record_of(
    sets: Sequence[EvaluationSet], answers: Iterable[Answer], policy: ServedPolicy, floor: float
) -> dict[str, Any]:
    """The content of `eval.json`. `floor` is the lowest reward of the earlier evaluations."""
    by_set: dict[str, list[Answer]] = {each.name: [] for each in sets}
    for answer in answers:
        # With an environment, the length of a prompt is known only now.
        if not answer.failed.startswith(TOO_LONG):
            by_set[answer.eval_set].append(answer)
            floor = min(floor, answer.reward or 0.0)
    for found in by_set.values():
        found.sort(key=lambda a: (a.number, a.sample))
        for answer in found:
            if answer.at_floor:
                answer.reward = floor
    record = {
        **_figures(sets, by_set, floor),
        "reward/floor": floor,
        "policy_version": policy.number,
        "step": policy.version.step,
    }
    if named := {each.name: _figures([each], by_set, floor) for each in sets if each.name}:
        record["sets"] = named
    lines = [_line(a, each, policy.number) for each in sets for a in by_set[each.name]]
    return record | {"answers": lines}


def _figures(
    sets: Sequence[EvaluationSet], by_set: dict[str, list[Answer]], floor: float
) -> dict[str, Any]:
    answers = [a for each in sets for a in by_set[each.name]]
    prompts = _by_prompt(answers)
    unjudged = [p for p in prompts if all(a.reward is None for a in p)]
    counted = _by_prompt(a for a in answers if a.failed or a.reward is not None)
    rewards = [[floor if a.reward is None else a.reward for a in p] for p in counted]
    if len(unjudged) == len(prompts):
        rewards = []
    marks = _marks([by_set[each.name] for each in sets]) if rewards else []
    figures = {
        "reward/mean": _mean_of_means(rewards),
        "reward_stderr": _standard_error(rewards),
        "accuracy": _mean_of_means(marks),
        "prompts": len(prompts),
        "failed": sum(any(a.failed for a in p) for p in unjudged),
        "unjudged": len(unjudged),
        "samples": len(answers),
        "failed_samples": sum(bool(a.failed) for a in answers),
        "failed_share": _mean_of_means(
            [[bool(a.failed or a.at_floor) for a in p] for p in counted]
        ),
        "truncated": _mean_of_means([[a.truncated for a in p] for p in prompts]),
    }
    if (k := sets[0].samples) > 1 and all(each.samples == k for each in sets):
        figures |= {"samples_per_prompt": k, f"mean@{k}": figures["accuracy"]}
        for j in [*(1 << n for n in range(k.bit_length())), k]:
            figures[f"pass@{j}"] = _mean([pass_at(j, m.count(1), len(m)) for m in marks])
        figures[f"reward/best@{k}"] = _mean(list(map(max, rewards)))
    episodes = sums_of(a.transcript for a in answers if a.transcript)
    return {
        **figures,
        **reward_metrics(a.log for a in answers),
        **{f"episodes/{key}": value for key, value in episodes.items()},
    }


def _marks(sets: Sequence[Sequence[Answer]]) -> list[list[float]]:
    """How right each answer is, by prompt. Empty unless the reward tells that in every set."""
    marks = []
    for answers in sets:
        key = accuracy_key(a.log for a in answers if not (a.failed or a.blamed))
        if not key and any(a.reward is not None and not a.blamed for a in answers):
            return []
        for prompt in _by_prompt(a for a in answers if _has_no_score(a) or key in a.log):
            marks.append([0.0 if _has_no_score(a) else a.log[key][0] for a in prompt])
    return marks


def _has_no_score(answer: Answer) -> bool:
    """It has failed, or has the error reward or the timeout reward."""
    return bool(answer.failed or answer.blamed or not answer.log)


def _by_prompt(answers: Iterable[Answer]) -> list[list[Answer]]:
    return [list(same) for _, same in itertools.groupby(answers, lambda a: (a.eval_set, a.number))]


def _mean(values: Sequence[float]) -> float | None:
    return sum(values) / len(values) if values else None


def _mean_of_means(prompts: Sequence[Sequence[float]]) -> float | None:
    return _mean([sum(values) / len(values) for values in prompts])


def _standard_error(prompts: Sequence[Sequence[float]]) -> float | None:
    means = list(map(statistics.mean, prompts))
    return statistics.stdev(means) / math.sqrt(len(means)) if len(means) > 1 else None


def _line(answer: Answer, of: EvaluationSet, version_number: int) -> dict[str, Any]:
    prompt = answer.prompt
    line = {"question": prompt.question, "prompt": prompt.text, "answer": prompt.answer}
    if of.name:
        line["set"] = of.name
    if of.samples > 1:
        line["sample"] = answer.sample
    if answer.failed:
        line["failed"] = answer.failed
    if answer.transcript:  # a message may hold NaN, which eval.json may not
        line["episode"] = json_text.parse(json_text.text_of(asdict(answer.transcript)).encode())
    if answer.response is not None:
        line |= {"response": answer.response, "reward": answer.reward, "version": version_number}
    return line
