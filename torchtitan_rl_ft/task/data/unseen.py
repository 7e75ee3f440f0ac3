"""Finds the parts of a task that the model would not see, in the sampled rows. These include the
first row whose prompt lacks a known input.

A column is such a part if it has a known input's name, and the prompt lacks its content. So is one
that names media, if the model sees no image. Every other column is for the reward.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

from torchtitan_rl_ft.config.sections.data import DataSection
from torchtitan_rl_ft.models.images.marks import marks_in
from torchtitan_rl_ft.task.data.columns import fold, lookup
from torchtitan_rl_ft.task.data.comparing import leaves
from torchtitan_rl_ft.task.data.dataset import Example
from torchtitan_rl_ft.task.data.image_columns import IMAGE_NAME, MEDIA_NAME
from torchtitan_rl_ft.task.data.image_files import URL
from torchtitan_rl_ft.task.data.inspection import Cells, Rows, seen_text
from torchtitan_rl_ft.task.data.known_inputs import (
    PROMPT_NAMES,
    is_input,
    is_shown,
    is_transcript,
    unused_fields,
    used_columns,
)
from torchtitan_rl_ft.task.data.messages import is_chat
from torchtitan_rl_ft.task.data.records import quoted
from torchtitan_rl_ft.task.data.template_arguments import row_arguments

_PICTURE_NAME = re.compile(r"(figure|diagram|chart|screenshot)s?\d*")
_EMBEDDED = re.compile(
    r"data:(image|audio|video)/|iVBORw0KGg|/9j/|R0lGOD|UklGR"  # Base64 of PNG, JPEG, GIF, RIFF
)
_MEDIA = re.compile(
    r"(?i:[^\n]{1,300}\.(png|jpe?g|gif|webp|bmp|tiff?|wav|mp3|flac|ogg|mp4|avi|mov|webm)(\?\S*)?$)"
    rf"|{_EMBEDDED.pattern}"
)
_PLACEHOLDER = re.compile(r"<\|?image([ _]?\d+|_pad)?\|?>|<\|(video|audio)(_pad)?\|>")


def unseen_text(data: Rows, config: DataSection, whole_rows: bool) -> Iterator[str]:
    """The problems of columns with text. With `whole_rows`, an environment may show the model any
    column, so only the choice of the prompt counts."""
    layout, unused = data.layout, _unused(data, config.ignore_columns)
    is_chosen = bool(config.prompt_key or layout.template)
    rivals = [c for c in unused if not is_chosen and _is_other_prompt(c, unused[c])]
    inputs = [] if whole_rows else _inputs(unused)
    rivals = [c for c in rivals if not all(_is_transcript(*cell) for cell in unused[c])]
    named = [c for c in unused if c in rivals or c in inputs]
    needed = [c for c in named if not all(is_shown(v, seen_text(e)) for v, e in unused[c])]
    if needed:
        choose = "choose the prompt with data.prompt_key, or " * any(c in rivals for c in needed)
        yield (
            f"{data.name}: the model would see {quoted(layout.prompt_columns)} but not "
            f"{quoted(needed)}; {choose}add what the task needs to data.prompt_template, or "
            f"{_ignore(needed)} if it is only for the reward"
        )
    unusable = {c: e for e in data.sample for c in row_arguments(e.columns, layout.arguments)[1]}
    for column, example in unusable.items():
        yield (
            f"{example.origin}: the chat template does not get '{column}', which does not consist "
            "of JSON objects; correct it, or name it in data.prompt_template or data.ignore_columns"
        )


def unseen_media(
    data: Rows, ignored: Sequence[str], whole_rows: bool, text_model: bool, vision_model: bool
) -> Iterator[str]:
    """The problem of rows that have media or a place for them, but give the model no image. A
    model that is not there is neither a `text_model` nor a `vision_model`."""
    if data.layout.images or any(marks_in(seen_text(e)) for e in data.sample):
        return
    unused = _unused(data, ignored)
    media = [c for c in unused if _has_media(c, unused[c], not (text_model or whole_rows))]
    images = [column for column in unused if IMAGE_NAME.fullmatch(fold(column))]
    confirm = "to train without them, "
    if media and whole_rows:
        yield (
            f"{data.name}: {quoted(media)} has images or other media, which a model in an "
            f"environment cannot see; {confirm}{_ignore(media)} (the environment still gets it)"
        )
    elif media:
        remedy = (
            "use a vision model if the task needs images"
            if text_model
            else "correct the paths of the images, or set data.image_folder to where they start"
        )
        yield (
            f"{data.name}: the model would not see {quoted(media)}; {remedy} (video and audio are "
            f"not supported), or {confirm}{_ignore(media)}"
        )
    elif images and vision_model and not whole_rows:
        yield (
            f"{data.name}: {quoted(images)} holds neither images nor paths of image files, so the "
            f"model sees no images; correct it, set data.image_folder, or {_ignore(images)}"
        )
    elif not whole_rows and not any(
        _is_media(lookup(e.columns, c), c) for e in data.sample for c in ignored
    ):
        for example in data.sample:
            found = _PLACEHOLDER.search(seen_text(example))
            if found:
                yield (
                    f"{example.origin}: the prompt has the placeholder {found[0]}, but the data "
                    "has no images; add them in a column 'image', or set data.images = \"none\" "
                    "if it is meant as text"
                )
                break


def _ignore(columns: list[str]) -> str:
    return f"add {json.dumps(columns, ensure_ascii=False)} to data.ignore_columns"


def _unused(data: Rows, ignored: Sequence[str]) -> dict[str, Cells]:
    """The values that are neither in the prompt, nor the answer, nor images, nor `ignored`."""
    layout = data.layout
    used = used_columns(layout, ignored)
    found: dict[str, Cells] = defaultdict(list)
    for example in data.sample:
        for path, value in unused_fields(example.columns, used, {fold(c) for c in layout.inputs}):
            found[path].append((value, example))
    return found


def _inputs(unused: dict[str, Cells]) -> list[str]:
    """The columns with a known input's name. `A`, `B` and so on count if an answer names one."""
    letters = [column for column in unused if re.fullmatch("[A-Ja-j]", column)]
    answers = {str(e.answer).strip("(). ").lower() for c in letters for _, e in unused[c]}
    are_choices = not answers.isdisjoint(map(str.lower, letters))
    known = [c for c in unused if is_input(c)]
    return known + letters * are_choices


def _is_other_prompt(column: str, cells: Cells) -> bool:
    """A "Problem" column of 1, 2, 3 is not."""
    texts = (is_chat(v) or (isinstance(v, str) and not v.isdigit()) for v, _ in cells)
    return fold(column) in PROMPT_NAMES and any(texts)


def _is_transcript(value: Any, example: Example) -> bool:
    return is_transcript(value, lookup(example.columns, example.layout.prompt), example.answer)


def _has_media(column: str, cells: Cells, under_any_name: bool) -> bool:
    holds = [_is_media(value, column) for value, _ in cells]
    if MEDIA_NAME.fullmatch(fold(column)) or _PICTURE_NAME.fullmatch(fold(column)):
        return any(holds)
    return under_any_name and all(holds)


def _is_media(value: Any, column: str = "") -> bool:
    is_named, starts = MEDIA_NAME.fullmatch(fold(column)), leaves(value, chars=10_000)
    return any(_MEDIA.match(start) or (is_named and URL.match(start)) for start in starts)
