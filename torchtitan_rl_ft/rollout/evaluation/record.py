"""The record of an evaluation: its figures and answers. The work grows with the answers, so it
runs in a thread.

Every mean is first over the answers to a prompt, and then over the prompts. An answer without a
reward is left out of the means. If that is because something failed, the answer is *missing*, and
the evaluation is incomplete. An answer with the error reward or the timeout reward is wrong.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from msgspec.structs import asdict

from torchtitan_rl_ft.base.events import json_text
from torchtitan_rl_ft.config.derived.evaluation import EvalRequest
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.journal.drop_kinds import TOO_LONG
from torchtitan_rl_ft.rollout.evaluation.accuracy import accuracies, pass_at, what_is_equal
from torchtitan_rl_ft.rollout.evaluation.answers import Answer
from torchtitan_rl_ft.rollout.evaluation.sets import EvaluationSet
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy
from torchtitan_rl_ft.rollout.transcript import sums_of
from torchtitan_rl_ft.task.plugins.typed_json import plain
from torchtitan_rl_ft.task.rewards.scores import RewardLog, reward_metrics

MAX_ERROR_CHARS = 1000

Marks = dict[tuple[str, int], list[float]]
"""A number from 0 to 1 for each answer, by the name of its set and the number of its prompt."""


def record_of(
    sets: Sequence[EvaluationSet],
    answers: Iterable[Answer],
    policy: ServedPolicy,
    floor: float,
    request: tuple[EvalRequest, Sections] | None = None,
    judges: Collection[str] = (),
) -> dict[str, Any]:
    """The content of `eval.json`. `floor` is the lowest reward of the earlier evaluations, and
    `judges` are the functions that `rl.judge_by` names."""
    by_set: dict[str, list[Answer]] = {each.name: [] for each in sets}
    dropping = {each.name for each in sets if each.drops_long}
    for answer in answers:
        # With an environment, the length of a prompt is known only now.
        if not (answer.failed.startswith(TOO_LONG) and answer.eval_set in dropping):
            by_set[answer.eval_set].append(answer)
            floor = min(floor, answer.reward or 0.0)
    for found in by_set.values():
        found.sort(key=lambda a: (a.number, a.sample))
    floored = {
        name: [replace(a, reward=floor) if a.at_floor else a for a in found]
        for name, found in by_set.items()
    }

    def figures(sets: Sequence[EvaluationSet]) -> dict[str, Any]:
        found = _figures(sets, floored, judges)
        return found | _details(sets, by_set, floor, *request) if request else found

    record = {
        **figures(sets),
        "reward/floor": floor,
        "policy_version": policy.number,
        "step": policy.version.step,
    }
    named = {each.name: figures([each]) for each in sets if each.name}
    if named:
        record["sets"] = named
    if request and request[0].rated:
        record["rates"] = [r for found in by_set.values() for r in _pass_rates(found, *request)]
    lines = [_line(a, each, policy.number) for each in sets for a in floored[each.name]]
    return record | {"answers": lines}


def _figures(
    sets: Sequence[EvaluationSet], by_set: dict[str, list[Answer]], judges: Collection[str]
) -> dict[str, Any]:
    answers = [a for each in sets for a in by_set[each.name]]
    prompts = _by_prompt(answers)
    unjudged = [p for p in prompts if all(a.reward is None for a in p)]
    missing = list(filter(_is_missing, answers))
    present = [a for a in answers if not _is_missing(a)]
    counted = _by_prompt(a for a in answers if a.reward is not None)
    rewards = [[a.reward for a in p if a.reward is not None] for p in counted]
    marks = list(_marks([by_set[each.name] for each in sets], judges).values())
    figures = {
        "incomplete": bool(missing),
        "missing_samples": len(missing),
        "error": missing[0].failed[:MAX_ERROR_CHARS] if missing else "",
        "reward/mean": _mean_of_means(rewards),
        "reward_stderr": _standard_error(rewards),
        "accuracy": _mean_of_means(marks),
        "accuracy_prompts": len(marks),
        "prompts": len(prompts),
        "failed": sum(any(a.failed for a in p) for p in unjudged),
        "unjudged": len(unjudged),
        "samples": len(answers),
        "failed_samples": sum(bool(a.failed) for a in answers),
        "failed_share": _mean_of_means([[a.at_floor for a in p] for p in counted]),
        "truncated": _mean_of_means([[a.truncated for a in p] for p in _by_prompt(present)]),
    }
    k = sets[0].samples
    if k > 1 and all(each.samples == k for each in sets):
        figures |= {"samples_per_prompt": k, f"mean@{k}": figures["accuracy"]}
        figures |= _passes(marks, k)
        figures[f"reward/best@{k}"] = _mean(list(map(max, rewards)))
    episodes = sums_of(a.transcript for a in answers if a.transcript)
    return {
        **figures,
        **reward_metrics([*(a.log for a in present), *map(_failure_counts, missing)]),
        **{f"episodes/{key}": value for key, value in episodes.items()},
    }


def _details(
    sets: Sequence[EvaluationSet],
    by_set: dict[str, list[Answer]],
    floor: float,
    request: EvalRequest,
    config: Sections,
) -> dict[str, Any]:
    """What `torchtitan eval` adds. Penalized answers still have the rewards that training gives."""
    answers = [a for each in sets for a in by_set[each.name]]
    present = [a for a in answers if not _is_missing(a)]
    counted = [a for a in answers if a.reward is not None]
    rewards = [floor if a.at_floor else a.reward for a in answers if a.reward is not None]
    passed, least = _pass_marks([by_set[each.name] for each in sets], request, config)
    marks = list(passed.values())
    size, prompts = config.rl.samples_per_prompt, _by_prompt(answers)
    groups = [p[i : i + size] for p in prompts for i in range(0, max(1, len(p) - size + 1), size)]
    groups = [[a for a in group if not _is_missing(a)] for group in groups]
    equal = [_what_is_equal(group, config) for group in groups if group[1:]]
    tokens = [a.tokens for a in present if a.response is not None]
    alike = all(each.samples == sets[0].samples for each in sets)
    return {
        **({"samples_per_prompt": sets[0].samples, **sets[0].sampling._asdict()} if alike else {}),
        **_passes(marks, min(each.samples for each in sets)),
        "pass_prompts": len(marks),
        "pass_reward": least,
        "split": sets[0].split,
        "too_long": sum(each.too_long + len(each.prompts) for each in sets) - len(prompts),
        "declined_samples": len(present) - len(counted),
        "reward/min": min(rewards, default=None),
        "reward/max": max(rewards, default=None),
        "groups": len(equal),
        "no_signal": _mean(list(map(bool, equal))),
        "only_shaping": _mean([what == "accuracy" for what in equal]),
        "tokens/mean": _mean(tokens),
        "tokens/median": statistics.median(tokens) if tokens else None,
        "tokens/max": max(tokens, default=None),
        "max_response_tokens": max(
            (
                config.of_set(p.data_set).rollout.response_limit(held_out=True)
                for s in sets
                for p in s.prompts[:1]
            ),
            default=config.rollout.response_limit(held_out=True),
        ),
    }


def _what_is_equal(group: Sequence[Answer], config: Sections) -> str:
    rewards = [math.nan if a.reward is None else a.reward for a in group]
    return what_is_equal(rewards, [None if _is_penalized(a) else a.log for a in group], config.rl)


def _pass_marks(
    sets: Sequence[Sequence[Answer]], request: EvalRequest, config: Sections
) -> tuple[Marks, float | None]:
    """The marks, in which 1 is a pass, and the lowest reward that passes if no accuracy decides."""
    least = request.pass_reward
    if least is None and (marks := _marks(sets, config.rl.judges)):
        return marks, None
    least = 1.0 if least is None else least
    marks = defaultdict(list)
    for a in (a for answers in sets for a in answers if a.reward is not None):
        marks[a.eval_set, a.number].append(float(_reaches(a, least)))
    return marks, least


def _pass_rates(
    answers: Sequence[Answer], request: EvalRequest, config: Sections
) -> Iterator[tuple[int, float]]:
    """The `Prompt.index` and the share of passes of each prompt of one set.

    A prompt with a missing answer has no rate, because the missing ones may be the wrong ones.
    """
    marks, _ = _pass_marks([answers], request, config)
    for same in _by_prompt(answers):
        own = marks.get((same[0].eval_set, same[0].number))
        if own and not any(map(_is_missing, same)):
            yield same[0].prompt.index, own.count(1) / len(own)


def _reaches(answer: Answer, least: float) -> bool:
    """Weights such as 0.7, 0.2 and 0.1 add up to slightly less than 1."""
    reward = answer.reward or 0.0
    return not _is_penalized(answer) and (reward >= least or math.isclose(reward, least))


def _passes(marks: Sequence[Sequence[float]], k: int) -> dict[str, float | None]:
    sizes = [*(1 << n for n in range(k.bit_length())), k]
    return {f"pass@{j}": _mean([pass_at(j, m.count(1), len(m)) for m in marks]) for j in sizes}


def _marks(sets: Sequence[Sequence[Answer]], judges: Collection[str]) -> Marks:
    """How right each answer is, by prompt. Empty unless the reward tells that in every set."""
    marks: Marks = defaultdict(list)
    for answers in sets:
        scored = [a for a in answers if a.reward is not None]
        found = accuracies([a.log for a in scored if not _is_penalized(a)], judges)
        if found is None and any(not a.blamed for a in scored):
            return {}
        remaining = iter(found or ())
        for a in scored:
            mark = 0.0 if _is_penalized(a) else next(remaining)
            if mark is not None:
                marks[a.eval_set, a.number].append(min(max(mark, 0.0), 1.0))
    return marks


def _is_missing(answer: Answer) -> bool:
    return bool(answer.failed) and answer.reward is None


def _failure_counts(answer: Answer) -> RewardLog:
    """Which functions have failed. What the others gave a missing answer is left out."""
    return {key: values for key, values in answer.log.items() if key.split("/")[2:] == ["failed"]}


def _is_penalized(answer: Answer) -> bool:
    """Whether the answer's reward is the error reward or the timeout reward."""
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
    line = {"question": prompt.question, "prompt": prompt.text, "answer": plain(prompt.answer)}
    line["origin"] = prompt.origin or f"number {prompt.index}"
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
        scores = {
            k.split("/")[1]: v[0] for k, v in answer.log.items() if k.split("/")[2:] == ["mean"]
        }
        line |= {"rewards": scores, "tokens": answer.tokens, "truncated": answer.truncated}
    return line
