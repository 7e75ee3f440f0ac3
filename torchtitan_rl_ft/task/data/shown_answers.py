"""Finds the fields of a prompt template that would show the model the answer."""

from __future__ import annotations

import re
from collections import defaultdict

from torchtitan_rl_ft.task.data.columns import blank, fold, lookup
from torchtitan_rl_ft.task.data.comparing import READ_ITEMS, has_word, leaves
from torchtitan_rl_ft.task.data.inspection import Cells, Rows, most
from torchtitan_rl_ft.task.data.layout import ANSWER_COLUMNS
from torchtitan_rl_ft.task.data.messages import is_chat, structure

_ANSWER_NAMES = frozenset(map(fold, ANSWER_COLUMNS))
# Unlike `label`, `target` or `output`, these names rarely belong to a part of the question.
_SURE_ANSWER = re.compile(
    r"(final|correct|right|true|gold(en)?|reference|expected|gt)?(answer(s|key)?|solutions?)"
    r"|groundtruth|gold|expected(output)?|(is)?correct"
)
_SOLVED_EXAMPLE = re.compile(r"example|shot|demo|history|previous|student|candidate", re.IGNORECASE)


def shown_answers(data: Rows, is_meant: bool) -> list[str]:
    """The fields of the prompt template that reveal the answer without saying so: its column, a
    part or a copy of it, another answer column that agrees with it, or an object with an answer
    field.

    `is_meant` says that the user has chosen the answer column, or that a built-in reward compares
    with it. Otherwise a column such as Countdown's `target` may be a part of the question, so only
    the fields that are surely answers count.
    """
    is_guess = not is_meant and data.layout.answer and not _is_sure_answer(data.layout.answer)

    def reveals(column: str) -> bool:
        if is_guess and not any(map(_is_sure_answer, [column, *_answer_fields(data, column)])):
            return False
        if any(_is_own_answer(data, *field) for field in _answer_fields(data, column).items()):
            return True
        if _copies_answer([(lookup(e.columns, column), e) for e in data.sample]):
            return True
        if not data.layout.answer:
            return False
        ours, theirs = f"{fold(column)}.", f"{fold(data.layout.answer)}."
        if ours.startswith(theirs) or theirs.startswith(ours):
            return True
        if fold(column.rpartition(".")[2]) not in _ANSWER_NAMES:
            return False
        values = [(lookup(e.columns, column), e.answer) for e in data.sample]
        texts = [(str(v), str(answer)) for v, answer in values if not isinstance(v, list | dict)]
        return most([has_word(a, b) or has_word(b, a) for a, b in texts])

    columns = dict.fromkeys(field.column for field in data.layout.fields if not field.shown)
    return list(filter(reveals, columns))


def _answer_fields(data: Rows, column: str) -> dict[str, Cells]:
    """The nested fields of `column` that are named like an answer, by path. In a path, `#` precedes
    the position in a list of several items."""
    found: dict[str, Cells] = defaultdict(list)
    unread = [(column, lookup(e.columns, column), e) for e in data.sample]
    for path, stored, example in unread:
        value, (parent, _, name) = structure(stored), fold(path).rpartition(".")
        if parent and not blank(value) and (name in _ANSWER_NAMES or _is_sure_answer(name)):
            found[path].append((value, example))
        if isinstance(value, dict):
            labels = ("label",) if isinstance(value.get("text"), list) else ()  # of choices
            unread += [(f"{path}.{k}", v, example) for k, v in value.items() if k not in labels]
        elif isinstance(value, list) and not is_chat(value):
            start = f"{path}.#" if value[1:] else f"{path}."
            unread += [(f"{start}{i}", v, example) for i, v in enumerate(value[:READ_ITEMS])]
    return found


def _is_own_answer(data: Rows, path: str, cells: Cells) -> bool:
    """Whether a field answers its own row, unlike that of a solved example or a choice's label."""
    sure, in_list = _is_sure_answer(path), ".#" in path
    if data.layout.has_answer:
        texts = [(" ".join(leaves(value)), " ".join(leaves(e.answer))) for value, e in cells]
        agreeing = sum(has_word(text, answer) if sure else text == answer for text, answer in texts)
        return (sure or not in_list) and agreeing >= 0.9 * len(cells)
    return sure and not in_list and not _SOLVED_EXAMPLE.search(path)


def _is_sure_answer(path: str) -> bool:
    return bool(_SURE_ANSWER.fullmatch(fold(path).rpartition(".")[2]))


def _copies_answer(cells: Cells) -> bool:
    """Whether nearly all values equal their rows' answers."""
    pairs = [(structure(value), structure(e.answer)) for value, e in cells if not blank(value)]
    equal = [str(value).strip() == str(answer).strip() for value, answer in pairs]
    return bool(equal) and sum(equal) >= 0.9 * len(equal)
