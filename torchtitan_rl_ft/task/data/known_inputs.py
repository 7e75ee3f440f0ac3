"""The columns that are named like a part of the task, and whether a row's prompt has them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

from torchtitan_rl_ft.task.data.columns import Row, blank, fold, lookup
from torchtitan_rl_ft.task.data.comparing import READ_ITEMS, has_word, leaves, prompt_text
from torchtitan_rl_ft.task.data.layout import PROMPT_COLUMNS, Layout
from torchtitan_rl_ft.task.data.messages import Messages, as_prompt, is_chat, structure
from torchtitan_rl_ft.task.data.records import BadRow

INPUT_NAME = re.compile(
    r"(context|passage|paragraph|article|document|table|premise|instruction)s?|story|body|history"
    r"|input|hypothesis|startercode|choices|options|endings|answer(choices|options)"
    r"|(choice|option|ending)[a-j\d]|op[a-d]"
)
"""Matches the folded name of a column that usually holds a part of the task."""

PROMPT_NAMES = frozenset(map(fold, PROMPT_COLUMNS))


class LackingInputs:
    """Finds the first row whose prompt lacks each such column. The scan adds these rows to the
    sample, on which unseen.py decides."""

    def __init__(self, layout: Layout, ignored: Sequence[str]) -> None:
        self._layout, self._inputs = layout, set(map(fold, layout.inputs))
        self._parents = {c.partition(".")[0] for c in self._inputs if "." in c}
        self._used = used_columns(layout, ignored)
        self._watched: dict[str, bool] = {}
        self._found: set[str] = set()

    def new_in(self, row: Row, prompt: str | Messages, answer: Any) -> Iterator[str]:
        watched = {c: value for c, value in row.items() if self._is_watched(c)}
        if not watched:
            return
        layout = self._layout
        seen = prompt_text(layout.system_prompt(row), prompt)
        for path, value in unused_fields(watched, self._used, self._inputs):
            if path in self._found or not (is_input(path) or fold(path) in PROMPT_NAMES):
                continue
            if not is_shown(value, seen) and (
                is_input(path) or not is_transcript(value, lookup(row, layout.prompt), answer)
            ):
                self._found.add(path)
                self._watched[path] = False
                yield path

    def _is_watched(self, column: str) -> bool:
        if column not in self._watched:
            name = fold(column)
            is_known = is_input(column) or name in PROMPT_NAMES or name in self._parents
            self._watched[column] = is_known and name not in self._used
        return self._watched[column]


def is_input(path: str) -> bool:
    return bool(INPUT_NAME.fullmatch(fold(path.rpartition(".")[2])))


def used_columns(layout: Layout, ignored: Sequence[str]) -> set[str]:
    """The folded names of the prompt, the answer, the images and `ignored`."""
    return set(map(fold, (*layout.inputs, *layout.reward_images, layout.answer, *ignored)))


def unused_fields(
    row: dict[str, Any], used: set[str], inputs: set[str], parent: str = ""
) -> Iterator[tuple[str, Any]]:
    """Unused values. Of an object that holds one of the `inputs`, the other fields."""
    for name, stored in row.items():
        if fold(path := parent + name) in used or blank(stored):
            continue
        value = structure(stored) if len(str(stored)) <= 20_000 else stored
        if not any(column.startswith(f"{fold(path)}.") for column in inputs):
            if leaves(value, chars=1):
                yield path, value
        elif isinstance(value, dict | list):
            items = value.items() if isinstance(value, dict) else enumerate(value[:READ_ITEMS])
            yield from unused_fields({str(k): v for k, v in items}, used, inputs, f"{path}.")


def is_shown(value: Any, seen: str) -> bool:
    texts = leaves(_without_replies(value))
    return all(text in seen if len(text) > 20 else has_word(seen, text) for text in texts)


def is_transcript(value: Any, prompt: Any, answer: Any) -> bool:
    """Whether the value has the question and then the answer, as Alpaca's `text` does."""
    question = leaves(_without_replies(prompt))
    _, asked, rest = " ".join(leaves(value)).partition(question[-1] if question else "\0")
    return bool(asked) and any(has_word(rest, leaf) for leaf in leaves(answer))


def _without_replies(value: Any) -> Any:
    try:
        messages = as_prompt(value, "") if is_chat(value) else ""
    except BadRow:
        return value
    if isinstance(messages, str):
        return value
    return [message["content"] for message in messages if message["role"] != "assistant"]
