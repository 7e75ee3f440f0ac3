"""Checks that a job's reward prefers the reference answer to a wrong one, and can be earned."""

from __future__ import annotations

import asyncio
import json
import math
import re
from collections.abc import Iterator, Sequence
from typing import Any

from torchtitan_rl_ft.data.codec import Codec
from torchtitan_rl_ft.plugins.protocols import Prompt, describe_prompt
from torchtitan_rl_ft.rewards.answers import final_answer, references
from torchtitan_rl_ft.rewards.functions import RewardFailed
from torchtitan_rl_ft.rewards.weighted import WeightedRewards

PROBED_ROWS = 4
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


def with_reference(prompts: Sequence[Prompt]) -> list[Prompt]:
    """A few of the prompts whose answer a model could write, spread evenly."""
    usable = [prompt for prompt in prompts if _reference(prompt.answer)]
    return usable[:: math.ceil(len(usable) / PROBED_ROWS) or 1]


async def reference_warning(
    rewards: WeightedRewards, codec: Codec, prompts: Sequence[Prompt], timeout_s: float
) -> str | None:
    """`prompts` come from `with_reference`. None as soon as one reference wins in one format, and
    for a reward that fails or is too slow to tell."""
    example = None
    try:
        async with asyncio.timeout(timeout_s):
            for prompt in prompts:
                for texts in _pairs(prompt):
                    right, wrong = [await _reward(rewards, codec, prompt, text) for text in texts]
                    if right > wrong:
                        return None
                    example = example or (
                        f"{describe_prompt(prompt)} has the answer {prompt.answer!r:.60} of type "
                        f"{type(prompt.answer).__name__}, and the response {texts[0]!r:.60} gets "
                        f"{_shown(right)} while {texts[1]!r:.60} gets {_shown(wrong)}"
                    )
    except (RewardFailed, TimeoutError):
        return None
    return example and (
        f"rl.reward scores the reference answer no higher than a wrong one in any usual format "
        f"(rows tried: {len(prompts)}): {example}. If the reward should compare answers, check "
        "that it handles this type and does not look for the prompt in the response"
    )


def open_tag(prompt: str) -> str:
    """The tag, such as `<think>`, that a prompt opens for the response. Empty if there is none."""
    found = re.search(r"(<\w+>|\[THINK\])$", prompt.rstrip()[-80:])
    return found[0] if found else ""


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


async def _reward(rewards: WeightedRewards, codec: Codec, prompt: Prompt, text: str) -> float:
    """Minus infinity if the response is unjudged. Raises RewardFailed."""
    judged = await rewards.judge(prompt, [codec.as_sampled(text)])
    if errors := [score.error for (score,) in judged.scores.values() if score.error]:
        raise RewardFailed(errors[0])
    return -math.inf if math.isnan(judged.rewards[0]) else judged.rewards[0]


def _shown(reward: float) -> str:
    return f"{reward:g}" if math.isfinite(reward) else "no reward"


def _pairs(prompt: Prompt) -> Iterator[tuple[str, str]]:
    """A right and a wrong response in each format."""
    reference = _reference(prompt.answer)
    right = final_answer(reference)
    wrong = _altered(right)
    # The prompt may ask for tags of its own, or open the thinking block.
    tags = _tags(prompt)
    formats = [*_FORMATS, "\n".join(f"<{tag}>\n%s\n</{tag}>" for tag in tags) or "%s"]
    formats += [f"<{tag}>%s</{tag}>" for tag in tags]
    if prompt.text.rstrip().endswith("<think>"):
        formats = [f if "<think>" in f else f"So.</think> {f}" for f in formats]
        formats = [f.removeprefix("<think>") for f in formats]
    for form in dict.fromkeys(formats):
        yield form.replace("%s", right), form.replace("%s", wrong)
    if reference != right:  # a worked solution
        yield reference, reference.replace(right, wrong)
    if isinstance(prompt.answer, list):  # the list itself may be the answer
        for text in (json.dumps(prompt.answer), ", ".join(map(str, prompt.answer))):
            yield text, _altered(text)


def _reference(answer: Any) -> str:
    """One accepted answer as a model would write it (44 for 44.0), or else nothing."""
    try:
        return min(references(answer), key=len, default="").strip()
    except ValueError:
        return ""


def _altered(answer: str) -> str:
    """Another answer of the same length and shape, which a reward for form scores the same."""
    wrapped = {"9": "1", "z": "a", "Z": "A"}
    other = "".join(wrapped.get(c, chr(ord(c) + 1)) if c.isalnum() else c for c in answer)
    return other if other != answer else "0" * len(answer)
