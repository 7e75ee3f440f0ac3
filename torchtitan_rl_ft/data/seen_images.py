"""Which image columns the model sees. The others go only to rewards.

It sees the columns that are named like images or that the prompt places, or else the only one.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace

from torchtitan_rl_ft.data.columns import Row, fold
from torchtitan_rl_ft.data.image_columns import ImageColumns
from torchtitan_rl_ft.data.layout import Layout
from torchtitan_rl_ft.data.messages import count_places
from torchtitan_rl_ft.data.records import BadRow, ImageRule
from torchtitan_rl_ft.images.marks import marks_in


def with_image_columns(layout: Layout, images: ImageColumns, sample: list[Row]) -> Layout:
    """`layout` with the image columns that the scan has found so far."""
    found = images.found
    layout = replace(layout, images=None, reward_images=())
    if not found or images.options.rule is ImageRule.ALL_COLUMNS:
        return replace(layout, images=found)
    seen = [c for c in found if c in images.named or c in layout.prompt_columns]
    is_only_one = len(set(map(series_of, found))) == 1 and not (seen or images.in_messages)
    others = tuple(c for c in found if c not in seen)
    if not others or is_only_one or _has_places_for_all(layout, found, others, sample):
        return replace(layout, images=found)
    return replace(layout, images=tuple(seen), reward_images=others)


def series_of(column: str) -> str:
    """`view_1` and `view_2` count as one column."""
    return fold(column).rstrip("s0123456789")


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
