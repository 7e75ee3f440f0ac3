"""Which columns hold the prompt and the answer, and their values in one row."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.data.escapes import check_backslashes
from torchtitan_rl_ft.data.messages import Messages, as_prompt, parse_cell
from torchtitan_rl_ft.data.records import BadRow, DataError, ReadOptions, excerpt

Row = dict[str, Any]

# In order of preference.
PROMPT_COLUMNS = (
    *("prompt", "problem", "question", "messages", "conversations", "conversation", "chat"),
    *("instruction", "query", "input", "problem_statement", "prompts", "problems", "questions"),
    *("inputs", "q", "text"),
)
ANSWER_COLUMNS = (
    *("reward_model.ground_truth", "ground_truth", "final_answer", "answer", "answers"),
    *("expected_answer", "correct_answer", "reference_answer", "gold_answer", "golden_answers"),
    *("answer_key", "label", "target", "targets", "gold", "expected", "expected_output"),
    *("solution", "output", "response", "completion", "reference", "result"),
)
NO_ANSWER = "none"
_MISSING = object()
_SPREADSHEET_ERRORS = {"#N/A", "#VALUE!", "#REF!", "#DIV/0!", "#NAME?", "#NUM!", "#NULL!"}


@dataclass(frozen=True)
class Layout:
    prompt: str
    answer: str = ""
    details: str = ""
    """Column appended to the prompt: Alpaca's `input`."""

    system: str = ""
    answer_in_last_turn: bool = False

    def describe(self) -> str:
        prompt = " + ".join(f"'{c}'" for c in (self.system, self.prompt, self.details) if c)
        if self.answer_in_last_turn:
            return f"prompt from {prompt}, answer from its last assistant turn"
        answer = f"answer from '{self.answer}'" if self.answer else "no answer column"
        return f"prompt from {prompt}, {answer}"

    def extract(self, row: Row) -> tuple[str | Messages, Any]:
        """(prompt, answer as stored). Raises BadRow."""
        prompt = as_prompt(_required(row, self.prompt, "prompt"), self.prompt)
        check_backslashes(prompt, self.prompt)
        answer = _required(row, self.answer, "answer") if self.answer else None
        check_backslashes(answer, self.answer)
        if isinstance(prompt, list):
            if not any(m["role"] == "user" for m in prompt):
                raise BadRow(f"'{self.prompt}' has no user message")
            if self.ends_in_reply(prompt):
                reply = prompt.pop()["content"]
                answer = reply if self.answer_in_last_turn else answer
        elif self.details and not _blank(details := row.get(self.details)):
            if isinstance(details, list | dict):
                raise BadRow(f"'{self.details}' must be text, not {excerpt(details)}")
            check_backslashes(details, self.details)
            prompt = f"{prompt}\n\n{details}"
        if self.answer_in_last_turn and _blank(answer):
            raise BadRow(f"no answer: '{self.prompt}' does not end with an assistant's reply")
        return prompt, answer

    def ends_in_reply(self, prompt: str | Messages) -> bool:
        """Whether the last turn is a reference reply. In a column named `prompt` it is instead
        the start of the response, as in TRL."""
        if isinstance(prompt, str) or not prompt or prompt[-1]["role"] != "assistant":
            return False
        return _fold(self.prompt) != "prompt" or _blank(prompt[-1]["content"])

    def system_prompt(self, row: Row) -> str:
        value = row.get(self.system) if self.system else None
        return value if isinstance(value, str) else ""


def is_prompt_column(name: str, options: ReadOptions) -> bool:
    key = options.prompt_key
    return _fold(name) in map(_fold, (key, key.partition(".")[0]) if key else PROMPT_COLUMNS)


def detect_layout(name: str, sample: list[Row], options: ReadOptions) -> Layout:
    """The layout of the data `name`. Raises DataError with the columns found."""
    columns = _Columns(name, sample)
    if options.prompt_key:
        prompt = columns.named(options.prompt_key, "data.prompt_key")
    elif not (prompt := columns.first(PROMPT_COLUMNS, options.answer_key, numbers=False)):
        raise DataError(
            f"{name}: cannot tell which column holds the prompt; {columns}. "
            "Set data.prompt_key and data.answer_key"
        )
    answer = ""
    if not options.answer_key:
        answer = columns.first(ANSWER_COLUMNS + ("a",) * (_fold(prompt) == "q"), prompt)
    elif options.answer_key != NO_ANSWER:
        answer = columns.named(options.answer_key, "data.answer_key")
    details = columns.first(("input", "context"), answer) if _fold(prompt) == "instruction" else ""
    layout = Layout(prompt, answer, details, columns.first(("system", "system_prompt"), prompt))
    if not answer and not options.answer_key:
        for row in sample:
            with contextlib.suppress(BadRow):
                if layout.ends_in_reply(as_prompt(_lookup(row, prompt), prompt)):
                    return replace(layout, answer_in_last_turn=True)
    return layout


def unused_context(columns: Iterable[str], layout: Layout) -> list[str]:
    """Columns that look like part of the question but that the model will not see."""
    if _fold(layout.prompt) in ("prompt", "messages"):
        return []
    likely = ("context", "passage", "choices", "options", "history", "instruction", "input")
    used = (layout.prompt, layout.details, layout.answer)
    return [c for c in columns if _fold(c) in likely and c not in used]


class _Columns:
    """Finds columns in a sample of rows, ignoring case, spaces and underscores."""

    def __init__(self, name: str, sample: list[Row]) -> None:
        self._name, self._sample = name, sample
        self._names = list(dict.fromkeys(c for row in sample for c in row))
        self._nested = sorted(
            {f"{c}.{k}" for row in sample for c, v in row.items() if isinstance(v, dict) for k in v}
        )

    def __str__(self) -> str:
        names = self._names + self._nested
        more = f" and {len(names) - 50} more" if len(names) > 50 else ""
        return f"the columns are {', '.join(map(excerpt, names[:50])) or 'none'}{more}"

    def first(self, keys: Iterable[str], but: str, numbers: bool = True) -> str:
        """The first of `keys` that exists, preferring one with values. `numbers`: whether
        numbers count as values, which they do not in a "Problem" column of 1, 2, 3."""
        found = [c for key in keys if (c := self._find(key)) and _fold(c) != _fold(but)]
        for column in found:
            values = (_lookup(row, column) for row in self._sample)
            if any(not _blank(v) and (numbers or not str(v).isdigit()) for v in values):
                return column
        return found[0] if found else ""

    def named(self, key: str, option: str) -> str:
        if column := self._find(key):
            return column
        hint = near_miss(key, self._names + self._nested)
        raise DataError(f"{self._name} has no column '{key}' ({option}); {self}{hint}")

    def _find(self, key: str) -> str:
        spellings = [c for c in self._names if _fold(c) == _fold(key) and c != key]
        counts = {
            c: sum(_lookup(row, c) is not _MISSING for row in self._sample)
            for c in (key, *spellings)
        }
        best = max(counts, key=counts.__getitem__)
        return best if counts[best] else ""


def _fold(name: str) -> str:
    return re.sub(r'[\s_"\u200b\ufeff-]', "", name).casefold()


def _lookup(row: Row, key: str) -> Any:
    """The column `key`, else the nested field `a.b` or list item `a.0`."""
    if key in row:
        return row[key]
    value: Any = row
    for part in key.split("."):
        if isinstance(value, str):
            value = parse_cell(value)
        if isinstance(value, list) and part.isdecimal() and int(part) < len(value):
            value = value[int(part)]
        elif isinstance(value, dict) and part in value:
            value = value[part]
        else:
            return _MISSING
    return value


def _blank(value: Any) -> bool:
    if isinstance(value, str):
        return not value or value.isspace()
    return value is None or value is _MISSING


def _required(row: Row, column: str, what: str) -> Any:
    value = _lookup(row, column)
    if value is _MISSING:
        has = ", ".join(map(excerpt, list(row)[:20])) or "no columns"
        raise BadRow(f"no {what}: '{column}' is missing; the row has {has}")
    if _blank(value):
        raise BadRow(f"no {what}: '{column}' is {'null or NaN' if value is None else 'empty'}")
    if isinstance(value, str) and value in _SPREADSHEET_ERRORS:
        raise BadRow(f"no {what}: '{column}' holds the spreadsheet error {value}")
    return value
