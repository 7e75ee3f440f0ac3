"""Which columns hold the prompt and the answer, and their values in one row."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.config.sections.data import columns_of
from torchtitan_rl_ft.models.images.marks import marks_in
from torchtitan_rl_ft.task.data.columns import Columns, Row, blank, fold, lookup, required
from torchtitan_rl_ft.task.data.escapes import check_backslashes
from torchtitan_rl_ft.task.data.messages import (
    Messages,
    as_prompt,
    is_chat,
    last_question,
    with_images,
)
from torchtitan_rl_ft.task.data.prompt_template import (
    Field,
    Template,
    fill,
    parse_template,
    possible_columns,
)
from torchtitan_rl_ft.task.data.records import BadRow, DataError, ReadOptions, excerpt, quoted
from torchtitan_rl_ft.task.data.template_arguments import ARGUMENT_COLUMNS

PROMPT_COLUMNS = (
    *("prompt", "problem", "question", "messages", "conversations", "conversation", "chat"),
    *("instruction", "query", "input", "problem_statement", "prompts", "problems", "questions"),
    *("inputs", "q", "text"),
)
"""The first one is the prompt. unseen.py refuses the data if another one says anything else."""

SKYRL_ANSWER = "reward_spec.ground_truth"
SURE_ANSWERS = ("reward_model.ground_truth", "ground_truth", "final_answer", "answer")
"""In order of preference. Any other answer column counts only if it is the only one."""

ANSWER_COLUMNS = (
    *SURE_ANSWERS,
    *("answers", "expected_answer", "correct_answer", "reference_answer", "gold_answer"),
    *("golden_answers", "answer_key", "label", "target", "targets", "gold", "expected"),
    *("expected_output", "solution", "output", "response", "completion", "reference", "result"),
)
CODE_PROMPTS = ("question_content", "description")
"""The prompts of LiveCodeBench and CodeContests, if none of PROMPT_COLUMNS exists."""

CODE_DETAILS = ("starter_code", "test_list.0", "test_info.0.function_declaration")
"""In APPS, MBPP and KodCode, only these tell the model the name of the function to write."""

NO_COLUMN = "none"
_FOR_ALL_FILES = (
    "the key holds for all files; if they differ, give it a list of names, of which each file "
    "takes the first that it has"
)


@dataclass(frozen=True)
class Layout:
    prompt: str
    answer: str = ""
    details: str = ""
    """Column appended to the prompt: Alpaca's `input`, or one of CODE_DETAILS."""

    system: str = ""
    answer_in_last_turn: bool = False
    template: Template = ()
    """`data.prompt_template`. With it, `prompt` is its column of messages, or else its first."""

    arguments: dict[str, str] = field(default_factory=dict)
    """The columns for the chat template, by their names in ARGUMENT_COLUMNS."""

    optional_prompt: bool = False
    """An environment completes the prompt, so it may be empty, or have no column."""

    optional_answer: bool = False
    images: tuple[str, ...] | None = None
    """The columns of images that the model sees. None if the data has no images anywhere."""

    reward_images: tuple[str, ...] = ()
    """The other columns of images."""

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
        columns = self.system, *(self.images or ()), *self.prompt_columns, *self.arguments.values()
        return list(dict.fromkeys(filter(None, columns)))

    @property
    def has_answer(self) -> bool:
        return bool(self.answer) or self.answer_in_last_turn

    def describe(self) -> str:
        inputs = " + ".join(f"'{column}'" for column in self.inputs)
        prompt = f"prompt from {inputs}" if self.prompt else "no prompt column"
        answer = f"answer from '{self.answer}'" if self.answer else "no answer column"
        if self.answer_in_last_turn:
            answer = "answer from its last assistant turn"
        if self.reward_images:
            return f"{prompt}, {answer}, images for rewards from {quoted(self.reward_images)}"
        return f"{prompt}, {answer}"

    def extract(self, row: Row) -> tuple[str | Messages, Any]:
        """(prompt, answer as stored). Raises BadRow."""
        prompt, answer = self._stored_prompt(row), None
        if self.answer and not (self.optional_answer and blank(lookup(row, self.answer))):
            answer = required(row, self.answer, "answer")
        check_backslashes(answer, self.answer)
        if isinstance(prompt, list):
            if not self.optional_prompt:
                last_question(prompt, self.prompt)
            if self.ends_in_reply(prompt):
                reply = prompt.pop()["content"]
                answer = reply if self.answer_in_last_turn else answer
        elif self.details and not blank(details := lookup(row, self.details)):
            if isinstance(details, list | dict):
                raise BadRow(f"'{self.details}' must be text, not {excerpt(details)}")
            check_backslashes(details, self.details)
            if self.details.endswith(".0") and blank(lookup(row, f"{self.details[:-2]}.1")):
                raise BadRow(
                    f"the prompt would show the only test, '{self.details}'; add a test, or name "
                    "the function yourself with data.prompt_template"
                )
            prompt = f"{prompt}\n\n{details}"
        if self.answer_in_last_turn and blank(answer):
            raise BadRow(f"no answer: '{self.prompt}' does not end with an assistant's reply")
        if self.images is not None:
            prompt = self._with_images(prompt, row)
        return prompt, answer

    def _with_images(self, prompt: str | Messages, row: Row) -> str | Messages:
        marks = marks_in(str([row.get(column) for column in self.images or ()]))
        try:
            return with_images(prompt, list(map(str, marks)))
        except BadRow as e:
            if not self.reward_images:
                raise
            raise BadRow(
                f"{e}. The images in {quoted(self.reward_images)} go only to rewards; if the "
                "model needs one of these columns, rename it to 'image'"
            ) from None

    def _stored_prompt(self, row: Row) -> str | Messages:
        if self.template:
            return fill(self.template, row)
        if self.optional_prompt and (not self.prompt or lookup(row, self.prompt) in ("", [])):
            return ""
        stored = required(row, self.prompt, "prompt")
        prompt = as_prompt(stored, self.prompt, unfinished=self.optional_prompt)
        check_backslashes(prompt, self.prompt)
        return prompt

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
    keys = columns_of(options.prompt_key) or possible_columns(options.prompt_template)
    names = [spelling for key in keys for spelling in (key, key.partition(".")[0])]
    return fold(name) in map(fold, names or PROMPT_COLUMNS)


def is_answer_column(name: str, options: ReadOptions) -> bool:
    return fold(name) in map(fold, columns_of(options.answer_key) or ANSWER_COLUMNS)


def only_answer(columns: Columns, found: list[str]) -> str:
    """The answer column, of those that were `found`. Raises DataError if that is a choice."""
    filled = list(filter(columns.has_values, found)) or found[:1]
    if filled[1:] and not is_sure_answer(filled[0]):
        raise DataError(
            f"{columns.data}: cannot tell which of {quoted(filled)} holds the answer; set "
            f'data.answer_key to one of them or to "none" ({_FOR_ALL_FILES})'
        )
    return filled[0]


def is_sure_answer(column: str) -> bool:
    return fold(column) in map(fold, (SKYRL_ANSWER, *SURE_ANSWERS))


def detect_layout(
    name: str,
    sample: list[Row],
    options: ReadOptions,
    choose_answer: Callable[[Columns, list[str]], str],
) -> Layout:
    """The layout of the data `name`. Raises DataError with the columns found."""
    columns = Columns(name, sample)
    layout = _prompt_layout(columns, sample, options)
    prompt, answer = layout.prompt, ""
    if not options.answer_key:
        keys = (
            (SKYRL_ANSWER,) * options.whole_rows + ANSWER_COLUMNS + ("a",) * (fold(prompt) == "q")
        )
        found = columns.among(keys, *layout.prompt_columns) or columns.among(keys, prompt)
        if found:
            answer = choose_answer(columns, found)
    elif options.answer_key != NO_COLUMN:
        answer = _chosen(columns, options.answer_key, "data.answer_key")
    taken = [*layout.prompt_columns, *options.ignore_columns]
    if fold(prompt) == "instruction" and not layout.template:
        layout = replace(layout, details=columns.first(("input", "context"), answer, *taken))
    if options.with_tests and not (layout.template or layout.details or options.whole_rows):
        ignored = (*taken, *(f"{column}.0" for column in options.ignore_columns))
        is_text = not any(is_chat(lookup(row, prompt)) for row in sample)
        layout = replace(layout, details=columns.first(CODE_DETAILS, *ignored) if is_text else "")
    layout = replace(
        layout,
        answer=answer,
        optional_prompt=options.whole_rows,
        optional_answer=options.whole_rows and not options.answer_key,
        system=columns.first(("system", "system_prompt"), *taken),
        arguments={k: c for k in ARGUMENT_COLUMNS if (c := columns.first([k], answer, *taken))},
    )
    return _with_reply(layout, name, sample, options)


def _with_reply(layout: Layout, name: str, sample: list[Row], options: ReadOptions) -> Layout:
    """Decide whether the reply that ends the messages is the answer. Raises DataError if that is a
    choice."""
    answer, replies = layout.answer, _last_replies(layout, sample)
    compares = options.policy.compares_replies
    names_prompt = bool(answer) and answer == layout.prompt and compares
    if names_prompt or not (answer or options.answer_key):
        return replace(layout, answer="", answer_in_last_turn=True) if any(replies) else layout
    if options.answer_key or not compares or is_sure_answer(answer):
        return layout
    for row, reply in replies:
        value = lookup(row, answer)
        if not (blank(reply) or blank(value)) and str(value).strip() != reply.strip():
            raise DataError(
                f"{name}: cannot tell whether '{answer}' or the last reply in '{layout.prompt}' is "
                f'the answer; set data.answer_key to one of these columns or to "none" '
                f"({_FOR_ALL_FILES})"
            )
    return layout


def _last_replies(layout: Layout, sample: list[Row]) -> Iterator[tuple[Row, str]]:
    """The rows whose messages end in a reply, each with that reply."""
    for row in sample:
        with contextlib.suppress(BadRow):
            prompt = as_prompt(lookup(row, layout.prompt), layout.prompt)
            if isinstance(prompt, list) and layout.ends_in_reply(prompt):
                yield row, prompt[-1]["content"]


def _chosen(columns: Columns, value: str | list[str], key: str) -> str:
    """The column that the user's `key` names. Raises DataError."""
    names = columns_of(value)
    try:
        return columns.first(names) or columns.named(names[0], key)
    except DataError as e:
        raise DataError(f"{e} ({_FOR_ALL_FILES})") from None


def _has_text(sample: list[Row], column: str) -> bool:
    values = (lookup(row, column) for row in sample)
    return any(is_chat(v) or (isinstance(v, str) and v and not v.isdigit()) for v in values)


def _prompt_layout(columns: Columns, sample: list[Row], options: ReadOptions) -> Layout:
    if options.prompt_template:
        layout = Layout("", template=parse_template(options.prompt_template, columns))
        chats = (c for c in layout.prompt_columns if is_chat(lookup(sample[0], c)))
        return replace(layout, prompt=next(chats, layout.prompt_columns[0]))
    if options.whole_rows and options.prompt_key == NO_COLUMN:
        return Layout("")
    if options.prompt_key:
        return Layout(_chosen(columns, options.prompt_key, "data.prompt_key"))
    answers = columns.among(columns_of(options.answer_key))
    if options.policy.compares_replies:  # messages that end in a reply hold both prompt and answer
        answers = [c for c in answers if not any(_last_replies(Layout(c), sample))]
    taken = (*answers, *options.ignore_columns)
    names = PROMPT_COLUMNS + (CODE_PROMPTS if options.with_tests and not options.whole_rows else ())
    if options.whole_rows:  # an `input` of numbers is for the environment
        names = [n for n in names if n == "prompt" or _has_text(sample, columns.find(n))]
    prompt = columns.first(names, *taken, numbers=False)
    if prompt or options.whole_rows:
        return Layout(prompt)
    raise DataError(
        f"{columns.data}: cannot tell which column holds the prompt; {columns}. "
        "Set data.prompt_key (or data.prompt_template) and data.answer_key"
    )
