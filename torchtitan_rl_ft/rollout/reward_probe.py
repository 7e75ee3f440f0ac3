"""Finds rewards that no response can earn. A warning needs proof: a reward may want any format."""

from __future__ import annotations

import asyncio
import json
import math
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.config.derived.plugin_spec import BUILT_IN_REWARDS, PluginSpec
from torchtitan_rl_ft.data.codec import Codec
from torchtitan_rl_ft.data.thinking import END_TAGS, THINK, Thinking
from torchtitan_rl_ft.plugins.protocols import Prompt, describe_prompt
from torchtitan_rl_ft.plugins.typed_json import plain
from torchtitan_rl_ft.rewards import swift
from torchtitan_rl_ft.rewards.answers import final_answer, references
from torchtitan_rl_ft.rewards.conventions import TRL, VERL
from torchtitan_rl_ft.rewards.weighted import Judged, Term, WeightedRewards

PROBED_ROWS = 4
_END_OF_PROMPT = "Assistant: <|im_start|>assistant\n"  # what rewards for early verl search for
_FORMATS = (
    "%s",
    "\\boxed{%s}",
    "#### %s",
    "<answer>%s</answer>",
    "Answer: %s",
    "The answer is %s.",
    "Final Answer: $\\boxed{%s}$",
    '{"answer": "%s"}',
    "<think>So.</think><answer>%s</answer>",
    "<think>\nSo.\n</think>\n<answer>\n%s\n</answer>",
    "<think>So.</think> <answer>\\boxed{%s}</answer>",
    "<think>\nSo.\n</think>\n\n\\boxed{%s}",
)


class RewardFailed(Exception):
    """A call of the reward has failed, which proves nothing about its scores."""


def with_reference(prompts: Sequence[Prompt]) -> list[Prompt]:
    """A few of the prompts whose answer a model could write, spread evenly."""
    usable = [prompt for prompt in prompts if _reference(prompt.answer)]
    return usable[:: math.ceil(len(usable) / PROBED_ROWS) or 1]


async def reference_warning(
    rewards: WeightedRewards,
    codec: Codec,
    prompts: Sequence[Prompt],
    timeout_s: float,
    training: Sequence[Prompt] = (),
) -> str | None:
    """Warn if no reference of `with_reference` beats a wrong answer, and a cause can be shown.
    The prompts of an evaluation set are compared with those of `training`."""
    known: list[tuple[Prompt, str, Judged]] = []

    async def judge(row: Prompt, text: str) -> Judged:
        for known_row, known_text, judged in known:
            if known_row is row and known_text == text:
                return judged
        known.append((row, text, await rewards.judge(row, [codec.as_sampled(text)])))
        return known[-1][-1]

    async def wins(rows: Sequence[Prompt], start: str = "") -> bool:
        for row in rows:
            for texts in _pairs(row):
                right, wrong = [reward_of(await judge(row, start + text)) for text in texts]
                if right > wrong:
                    return True
        return False

    is_verl = any(term.convention == VERL.name for term in rewards.terms)
    try:
        async with asyncio.timeout(timeout_s):
            if prompts and (terms := await _needing_strings(judge, rewards.terms, prompts[0])):
                return _ask_for_strings(terms)
            if not prompts or await wins(prompts):
                return None
            if any(term.spec in BUILT_IN_REWARDS and term.weight > 0 for term in rewards.terms):
                cause = "The built-in reward cannot read it: check data.answer_key"
            elif await wins(other := list(_with_other_type(prompts[0]))):
                cause = f"The reward works with {other[0].answer!r:.60}: convert the answer"
            elif is_verl and await wins(prompts[:1], _END_OF_PROMPT):
                cause = "The reward looks for the prompt in solution_str: remove that step"
            elif await wins(training):
                cause = "It works in training: check this set's answers, and how it scores them"
            else:
                return None
    except (RewardFailed, TimeoutError):
        return None
    return (
        "rl.reward scores the reference answer no higher than a wrong one: "
        f"{describe_prompt(prompts[0])} has the answer {prompts[0].answer!r:.60} of type "
        f"{type(prompts[0].answer).__name__}. {cause}"
    )


async def _needing_strings(
    judge: Callable[[Prompt, str], Awaitable[Judged]], terms: Sequence[Term], prompt: Prompt
) -> list[Term]:
    """The functions that give all responses one score as messages, but not as strings."""

    async def scores(row: Prompt, of: list[Term]) -> dict[str, set[float | None]]:
        """By name. It stops when each function has given two."""
        found: dict[str, set[float | None]] = {term.name: set() for term in of}
        for text in (text for pair in _pairs(row) for text in pair):
            if all(len(values) > 1 for values in found.values()):
                break
            judged = await judge(row, text)
            for name, values in found.items():
                (score,) = judged.scores[name]
                if not score.error and score.value is not None:
                    values.add(score.value)
        return found

    if not isinstance(prompt.raw, list):
        return []
    suspects = [term for term in terms if term.convention == TRL.name]
    as_messages = await scores(prompt, suspects)
    suspects = [term for term in suspects if len(as_messages[term.name]) == 1]
    as_strings = await scores(replace(prompt, raw=prompt.question), suspects)
    return [term for term in suspects if len(as_strings[term.name]) > 1]


def _ask_for_strings(terms: Sequence[Term]) -> str:
    def remedy(term: Term) -> str:
        if PluginSpec.parse(term.spec).is_object:  # it takes no options
            return (
                f"define {term.name} in a file of its own, and pass the text "
                f"'file.py:name?{swift.OPTION}' with its file and name instead of the object"
            )
        return f"write '{term.spec}{'&' if '?' in term.spec else '?'}{swift.OPTION}'"

    return (
        f"{', '.join(term.name for term in terms)} in rl.reward: right and wrong answers get the "
        "same score as lists of messages, which TRL passes for this data. Their scores differ as "
        f"strings, which ms-swift passes. For strings, {' and '.join(map(remedy, terms))}"
    )


def _with_other_type(prompt: Prompt) -> Iterator[Prompt]:
    """The row with "44" for 44.0 or ["44"], or with 44 for "44"."""
    stored, text = plain(prompt.answer), _reference(prompt.answer)
    answer = int(text) if stored == text and re.fullmatch(r"0|-?[1-9]\d{,17}", text) else text
    if answer != stored and len(references(stored)) == 1:
        columns = {k: answer if plain(v) == stored else v for k, v in prompt.columns.items()}
        yield replace(prompt, answer=answer, columns=columns)


def open_tag(prompt: str) -> str:
    """The tag, such as `<think>`, that a prompt opens for the response. Empty if there is none."""
    found = re.search(r"<\w+>$", prompt.rstrip()[-80:])
    return found[0] if found else Thinking().after_prompt(prompt).opened


async def repeated_tag_warnings(
    rewards: WeightedRewards, codec: Codec, prompt: Prompt, timeout_s: float
) -> list[str]:
    """Names each function that gives its best score only if the response repeats `open_tag`."""
    tag, answer = open_tag(prompt.text), final_answer(_reference(prompt.answer)) or "1"
    end = tag.replace("start", "end") if "start" in tag else f"{tag[0]}/{tag[1:]}"
    rests = [
        f"{inner}So.{inner}{end}{gap}{form % answer}"
        for inner, gap in (("", ""), ("", " "), ("\n", "\n"), ("\n", "\n\n"))
        for form in (
            "%s",
            "\\boxed{%s}",
            f"<answer>{inner}%s{inner}</answer>{inner}",
            f"<answer>{inner}%s{inner}</answer>",
        )
    ]
    rests += [f"So.{end}<{name}>{answer}</{name}>" for name in _tags(prompt)]

    async def best(*starts: str) -> dict[str, float]:
        found: dict[str, float] = {}
        for text in dict.fromkeys(start + rest for start in starts for rest in rests):
            judged = await rewards.judge(prompt, [codec.as_sampled(text)])
            for term in rewards.terms:
                value = judged.scores[term.name][0].value
                value = -math.inf if value is None else value * term.weight
                found[term.name] = max(value, found.get(term.name, value))
        return found

    try:
        async with asyncio.timeout(timeout_s):
            # Another tag rules out a reward for length, and the repetition a random one.
            repeated, usual, again = await best(tag), await best("", _altered(tag)), await best(tag)
    except (RewardFailed, TimeoutError):
        return []
    return [
        f"the reward {name} gives {_shown(score)} to a response that starts with {tag}, and at "
        f"most {_shown(usual[name])} without it. The prompt already ends with {tag}, so the model "
        "does not write it: make that tag optional in the function"
        for name, score in repeated.items()
        if usual[name] < score == again[name]
    ]


def _tags(prompt: Prompt) -> list[str]:
    return list(dict.fromkeys(re.findall(r"</(\w+)>", prompt.text)))[:4]


def reward_of(judged: Judged) -> float:
    """Minus infinity if the response is unscored. Raises RewardFailed."""
    if errors := [score.error for (score,) in judged.scores.values() if score.error]:
        raise RewardFailed(errors[0])
    return -math.inf if math.isnan(judged.rewards[0]) else judged.rewards[0]


def _shown(reward: float) -> str:
    return f"{reward:g}" if math.isfinite(reward) else "no reward"


def right_and_wrong(prompt: Prompt, texts: Sequence[str]) -> Iterator[tuple[str, str]]:
    """`_pairs` for any answer, after `texts` and some ways to write that answer as a whole."""
    answer = plain(prompt.answer)
    whole = [*texts, str(prompt.answer), json.dumps(answer)]
    if isinstance(answer, list):
        whole += [between.join(map(str, answer)) for between in (" ", ",", ", ")]
    yield from ((text, _altered(text)) for text in dict.fromkeys(whole))
    if _reference(prompt.answer):
        yield from _pairs(prompt)


def _pairs(prompt: Prompt) -> Iterator[tuple[str, str]]:
    """A right and a wrong response in each format."""
    reference = _reference(prompt.answer)
    right = final_answer(reference)
    wrong = _altered(right)
    while wrong in references(plain(prompt.answer)):
        wrong += "1"
    # The prompt may ask for tags of its own, or open the thinking block.
    tags = _tags(prompt)
    formats = [*_FORMATS, "\n".join(f"<{tag}>\n%s\n</{tag}>" for tag in tags) or "%s"]
    formats += [f"<{tag}>%s</{tag}>" for tag in tags]
    if opened := Thinking().after_prompt(prompt.text).opened:
        formats = [f if THINK in f else f"So.{END_TAGS[THINK]} {f}" for f in formats]
        formats = [
            f.removeprefix(THINK).replace(END_TAGS[THINK], END_TAGS[opened]) for f in formats
        ]
    for form in dict.fromkeys(formats):
        yield form.replace("%s", right), form.replace("%s", wrong)
    if reference != right:  # a worked solution
        yield reference, reference.replace(right, wrong)
    if isinstance(plain(prompt.answer), list):  # the list itself may be the answer
        yield str(prompt.answer), _altered(str(prompt.answer))


def _reference(answer: Any) -> str:
    """One accepted answer as a model would write it (44 for 44.0), or else nothing."""
    try:
        return min(references(plain(answer)), key=len, default="").strip()
    except ValueError:
        return ""


def _altered(answer: str) -> str:
    """Another answer of the same length and shape, which a reward for form scores the same."""
    wrapped = {"9": "1", "z": "a", "Z": "A"}
    other = "".join(wrapped.get(c, chr(ord(c) + 1)) if c.isalnum() else c for c in answer)
    return other if other != answer else "0" * len(answer)
