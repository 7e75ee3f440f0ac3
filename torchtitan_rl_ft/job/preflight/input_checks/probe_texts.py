"""The rows and the made-up responses with which reward_probe.py tries a reward."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.thinking import END_TAGS, THINK, Thinking
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.plugins.typed_json import plain
from torchtitan_rl_ft.task.rewards.answers import final_answer, references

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


def with_other_type(prompt: Prompt) -> Iterator[Prompt]:
    """The row with "44" for 44.0 or ["44"], with 44 for "44", or with a list for a tuple."""
    stored, text = plain(prompt.answer), _reference(prompt.answer)
    answer = int(text) if stored == text and re.fullmatch(r"0|-?[1-9]\d{,17}", text) else text
    others = [answer] if answer != stored and len(references(stored)) == 1 else []
    for other in [*others, stored] if isinstance(prompt.answer, tuple) else others:
        columns = {k: other if plain(v) == stored else v for k, v in prompt.columns.items()}
        yield replace(prompt, answer=other, columns=columns)


def open_tag(codec: Codec, prompt: str) -> str:
    """The tag, such as `<think>`, that a prompt opens for the response. Empty if there is none."""
    found = re.search(r"<\w+>$", prompt.rstrip()[-80:])
    return found[0] if found else _open_thought(codec, prompt)


def pairs(codec: Codec, prompt: Prompt) -> Iterator[tuple[str, str]]:
    """A right and a wrong response in each format."""
    reference = _reference(prompt.answer)
    right = final_answer(reference)
    wrong = altered(right)
    while wrong in references(plain(prompt.answer)):
        wrong += "1"
    # The prompt may ask for tags of its own, or open the thinking block.
    tags = _tags(prompt)
    formats = [*_FORMATS, "\n".join(f"<{tag}>\n%s\n</{tag}>" for tag in tags) or "%s"]
    formats += [f"<{tag}>%s</{tag}>" for tag in tags]
    opened = _open_thought(codec, prompt.text)
    if opened:
        formats = [f if THINK in f else f"So.{END_TAGS[THINK]} {f}" for f in formats]
        formats = [
            f.removeprefix(THINK).replace(END_TAGS[THINK], END_TAGS[opened]) for f in formats
        ]
    for form in dict.fromkeys(formats):
        yield form.replace("%s", right), form.replace("%s", wrong)
    if reference != right:  # a worked solution
        yield reference, reference.replace(right, wrong)
    if isinstance(plain(prompt.answer), list):  # the list itself may be the answer
        yield str(prompt.answer), altered(str(prompt.answer))


def continuations(prompt: Prompt, tag: str) -> list[str]:
    """Right responses in several formats, for a prompt that has opened `tag`."""
    answer = final_answer(_reference(prompt.answer)) or "1"
    end = tag.replace("start", "end") if "start" in tag else f"{tag[0]}/{tag[1:]}"
    end = END_TAGS.get(tag, end)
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
    return list(dict.fromkeys(rests))


def altered(answer: str) -> str:
    """Another answer of the same length and shape, which a reward for form scores the same."""
    wrapped = {"9": "1", "z": "a", "Z": "A"}
    other = "".join(wrapped.get(c, chr(ord(c) + 1)) if c.isalnum() else c for c in answer)
    return other if other != answer else "0" * len(answer)


def _open_thought(codec: Codec, prompt: str) -> str:
    """The text decides if the vocabulary cannot spell the tag, as that of the tiny model."""
    thinking = codec.last_turn.thinking(codec.encode_prompt(prompt))
    return thinking.opened or Thinking().after_prompt(prompt).opened


def _tags(prompt: Prompt) -> list[str]:
    return list(dict.fromkeys(re.findall(r"</(\w+)>", prompt.text)))[:4]


def _reference(answer: Any) -> str:
    """One accepted answer as a model would write it (44 for 44.0), or else nothing."""
    try:
        return min(references(plain(answer)), key=len, default="").strip()
    except ValueError:
        return ""
