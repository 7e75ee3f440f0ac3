"""Which columns hold the prompt and the answer, and their values in one row."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.data.columns import Columns, Row, blank, fold, lookup, required
from torchtitan_rl_ft.data.escapes import check_backslashes
from torchtitan_rl_ft.data.messages import Messages, as_prompt, is_chat, last_question
from torchtitan_rl_ft.data.prompt_template import (
    Field,
    Template,
    fill,
    parse_template,
    possible_columns,
)
from torchtitan_rl_ft.data.records import BadRow, DataError, ReadOptions, excerpt
from torchtitan_rl_ft.data.template_arguments import ARGUMENT_COLUMNS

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


@dataclass(frozen=True)
class Layout:
    prompt: str
    answer: str = ""
    details: str = ""
    """Column appended to the prompt: Alpaca's `input`."""

    system: str = ""
    answer_in_last_turn: bool = False
    template: Template = ()
    """`data.prompt_template`. With it, `prompt` is its column of messages, or else its first."""

    arguments: dict[str, str] = field(default_factory=dict)
    """The columns for the chat template, by their names in ARGUMENT_COLUMNS."""

    @property
    def fields(self) -> list[Field]:
        return [part for part in self.template if isinstance(part, Field)]

    @property
    def prompt_columns(self) -> list[str]:
        columns = [part.column for part in self.fields] or [self.prompt, self.details]
        return list(dict.fromkeys(filter(None, columns)))

    @property
    def inputs(self) -> list[str]:
        """Every column that goes into the model's text."""
        return [c for c in (self.system, *self.prompt_columns, *self.arguments.values()) if c]

    def describe(self) -> str:
        prompt = " + ".join(f"'{column}'" for column in self.inputs)
        if self.answer_in_last_turn:
            return f"prompt from {prompt}, answer from its last assistant turn"
        answer = f"answer from '{self.answer}'" if self.answer else "no answer column"
        return f"prompt from {prompt}, {answer}"

    def extract(self, row: Row) -> tuple[str | Messages, Any]:
        """(prompt, answer as stored). Raises BadRow."""
        if self.template:
            prompt = fill(self.template, row)
        else:
            prompt = as_prompt(required(row, self.prompt, "prompt"), self.prompt)
            check_backslashes(prompt, self.prompt)
        answer = required(row, self.answer, "answer") if self.answer else None
        check_backslashes(answer, self.answer)
        if isinstance(prompt, list):
            last_question(prompt, self.prompt)
            if self.ends_in_reply(prompt):
                reply = prompt.pop()["content"]
                answer = reply if self.answer_in_last_turn else answer
        elif self.details and not blank(details := row.get(self.details)):
            if isinstance(details, list | dict):
                raise BadRow(f"'{self.details}' must be text, not {excerpt(details)}")
            check_backslashes(details, self.details)
            prompt = f"{prompt}\n\n{details}"
        if self.answer_in_last_turn and blank(answer):
            raise BadRow(f"no answer: '{self.prompt}' does not end with an assistant's reply")
        return prompt, answer

    def ends_in_reply(self, prompt: str | Messages) -> bool:
        """Whether the last turn is a reference reply. In a column named `prompt` it is instead
        the start of the response, as in TRL."""
        if isinstance(prompt, str) or not prompt or prompt[-1]["role"] != "assistant":
            return False
        return fold(self.prompt) != "prompt" or blank(prompt[-1]["content"])

    def system_prompt(self, row: Row) -> str:
        value = row.get(self.system) if self.system else None
        return value if isinstance(value, str) else ""


def is_prompt_column(name: str, options: ReadOptions) -> bool:
    keys = [options.prompt_key] if options.prompt_key else possible_columns(options.prompt_template)
    names = [spelling for key in keys for spelling in (key, key.partition(".")[0])]
    return fold(name) in map(fold, names or PROMPT_COLUMNS)


def detect_layout(name: str, sample: list[Row], options: ReadOptions) -> Layout:
    """The layout of the data `name`. Raises DataError with the columns found."""
    columns = Columns(name, sample)
    layout = _prompt_layout(columns, sample, options)
    prompt, answer = layout.prompt, ""
    if not options.answer_key:
        keys = ANSWER_COLUMNS + ("a",) * (fold(prompt) == "q")
        answer = columns.first(keys, *layout.prompt_columns) or columns.first(keys, prompt)
    elif options.answer_key != NO_ANSWER:
        answer = columns.named(options.answer_key, "data.answer_key")
    taken = [*layout.prompt_columns, *options.ignore_columns]
    if fold(prompt) == "instruction" and not layout.template:
        layout = replace(layout, details=columns.first(("input", "context"), answer, *taken))
    layout = replace(
        layout,
        answer=answer,
        system=columns.first(("system", "system_prompt"), *taken),
        arguments={k: c for k in ARGUMENT_COLUMNS if (c := columns.first([k], answer, *taken))},
    )
    if not answer and not options.answer_key:
        for row in sample:
            with contextlib.suppress(BadRow):
                if layout.ends_in_reply(as_prompt(lookup(row, prompt), prompt)):
                    return replace(layout, answer_in_last_turn=True)
    return layout


def _prompt_layout(columns: Columns, sample: list[Row], options: ReadOptions) -> Layout:
    if options.prompt_template:
        layout = Layout("", template=parse_template(options.prompt_template, columns))
        chats = (c for c in layout.prompt_columns if is_chat(lookup(sample[0], c)))
        return replace(layout, prompt=next(chats, layout.prompt_columns[0]))
    if options.prompt_key:
        return Layout(columns.named(options.prompt_key, "data.prompt_key"))
    taken = (options.answer_key, *options.ignore_columns)
    if prompt := columns.first(PROMPT_COLUMNS, *taken, numbers=False):
        return Layout(prompt)
    raise DataError(
        f"{columns.data}: cannot tell which column holds the prompt; {columns}. "
        "Set data.prompt_key (or data.prompt_template) and data.answer_key"
    )
