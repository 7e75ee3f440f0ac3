"""Which image columns the model sees. The others go only to rewards.

It sees the columns that are named like images or that the prompt places, or else the only image
column. Data of which it would see no image is refused.
"""

from __future__ import annotations

import contextlib
import json
import re
from dataclasses import replace

from torchtitan_rl_ft.models.images.marks import marks_in
from torchtitan_rl_ft.task.data.columns import Row, fold
from torchtitan_rl_ft.task.data.image_columns import IMAGE_NAME, ImageColumns, is_image_path
from torchtitan_rl_ft.task.data.layout import Layout
from torchtitan_rl_ft.task.data.messages import count_places
from torchtitan_rl_ft.task.data.records import BadRow, DataError, ImageRule, quoted

LETTERED = re.compile(r"(.+?)(?:[\s_-][A-Za-z]|(?<=[a-z])[A-Z])")
_ORIGIN = re.compile(r"((orig(inal)?|source|src|file|path|name|id|key|ur[li]|link)s?)+")


def with_image_columns(
    layout: Layout,
    images: ImageColumns,
    sample: list[Row],
    found: tuple[str, ...] | None,
    belong_together: bool,
) -> Layout:
    """`layout` with the image columns that were `found`. If they `belong_together` and nothing
    selects any of them, the model sees them all."""
    layout = replace(layout, images=None, reward_images=())
    if not found or images.options.rule is ImageRule.ALL_COLUMNS:
        return replace(layout, images=found)
    named = images.named | _lettered_images(found)
    seen = [c for c in found if c in named or c in layout.prompt_columns]
    sees_all = belong_together and not (seen or images.in_messages)
    others = tuple(c for c in found if c not in seen)
    if not others or (
        (sees_all or _has_places_for_all(layout, found, others, sample))
        and not _unresolved(layout, images, sample)
    ):
        return replace(layout, images=found)
    return replace(layout, images=tuple(seen), reward_images=others)


def require_seen_images(name: str, layout: Layout, images: ImageColumns, sample: list[Row]) -> None:
    """Raises DataError if the data has image columns, but no prompt would have an image."""
    if layout.images or not layout.reward_images or images.in_messages or images.options.text_model:
        return
    problem = f"cannot tell whether the model should see {quoted(layout.reward_images)}"
    remedy = (
        "List the columns that are only for rewards in data.ignore_columns, or place the model's "
        'in data.prompt_template, or set data.images = "all"'
    )
    missing = _unresolved(layout, images, sample)
    if missing:
        problem += f", because the image files in {quoted(missing)} were not found"
        remedy = (
            "Correct those paths or set data.image_folder; if the model does not need them, add "
            f"{json.dumps(missing, ensure_ascii=False)} to data.ignore_columns"
        )
    raise DataError(f"{name}: the model would see no image: {problem}. {remedy}")


def _lettered_images(found: tuple[str, ...]) -> set[str]:
    """`image_a` and `image_b`. A single letter, as in `image_m`, may stand for anything."""
    stems = {column: fold(match[1]) for column in found if (match := LETTERED.fullmatch(column))}
    all_stems = list(stems.values())
    return {c for c, s in stems.items() if IMAGE_NAME.fullmatch(s) and all_stems.count(s) > 1}


def _unresolved(layout: Layout, images: ImageColumns, sample: list[Row]) -> list[str]:
    """The columns that name image files which the scan did not find. One of them may be the
    model's, unless it only tells where an image came from, as `file_name` or `scan_path` beside
    `scan` does."""

    def is_origin(name: str) -> bool:
        rests = [name, *(name.removeprefix(fold(column)) for column in found)]
        return bool(IMAGE_NAME.fullmatch(name)) or any(map(_ORIGIN.fullmatch, rests))

    found, unresolved = images.found or (), []
    for column in dict.fromkeys(column for row in sample for column in row):
        if column in (*found, *layout.inputs) or images.is_for_rewards(column):
            continue
        values = [row[column] for row in sample if row.get(column)]
        if values and all(map(is_image_path, values)) and not is_origin(fold(column)):
            unresolved.append(column)
    return unresolved


def _has_places_for_all(
    layout: Layout, found: tuple[str, ...], others: tuple[str, ...], sample: list[Row]
) -> bool:
    """Whether the prompts have a placeholder for every image, including those of `others`."""
    fits = []
    for row in sample:
        if any(map(row.get, others)):
            with contextlib.suppress(BadRow):
                images = marks_in(str([row.get(column) for column in found]))
                fits.append(count_places(layout.extract(row)[0]) == len(images))
    return bool(fits) and all(fits)
