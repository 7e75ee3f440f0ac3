"""Chooses columns as releases up to 0.5.0 did, so that their runs keep their prompts and answers.

Those releases chose one layout for all files, took the first known name for the answer, and showed
the model all unnamed image columns unless one was named like a target. A run with
`data.lenient` goes on so. Keys could not say it, because they hold for all of a job's data.
"""

from __future__ import annotations

import contextlib
import re
from dataclasses import replace
from functools import cached_property

from torchtitan_rl_ft.task.data.columns import Columns, Row, fold
from torchtitan_rl_ft.task.data.layout import ANSWER_COLUMNS, Layout, detect_layout, is_sure_answer
from torchtitan_rl_ft.task.data.layout_finder import SAMPLE_ROWS, LayoutFinder
from torchtitan_rl_ft.task.data.records import BadRow, quoted
from torchtitan_rl_ft.task.data.seen_images import LETTERED, with_image_columns

_TARGET = re.compile(
    r"mask|segm|label|annot|target|output|result|edited|answer|solution|truth|depth"
    r"|(?<![a-z])(gt|seg)(?![a-z])",
    re.IGNORECASE,
)


def first_answer(columns: Columns, found: list[str]) -> str:
    """Choose the first candidate for the answer that has any values."""
    return next(filter(columns.has_values, found), found[0])


class Guesser(LayoutFinder):
    """Finds one layout for all files of a data set."""

    @staticmethod
    def parts(files: int) -> list[range]:
        return [range(files)]

    @cached_property
    def _columns(self) -> set[str]:
        """Those of the good rows so far."""
        return set()

    def first(self) -> Layout:
        return self.with_images(detect_layout(self.name, self.sample, self.options, first_answer))

    def revised(self, layout: Layout) -> Layout:
        new = self.first()
        return replace(new, prompt=layout.prompt or new.prompt, answer=layout.answer or new.answer)

    def warnings(self, layout: Layout) -> list[str]:
        """The run may get other evaluation data, which nobody has looked at yet."""
        if self.options.answer_key or not layout.answer or is_sure_answer(layout.answer):
            return []
        columns = Columns(self.name, self.sample)
        found = columns.among(ANSWER_COLUMNS, layout.answer, *layout.prompt_columns)
        others = list(filter(columns.has_values, found))
        if not others:
            return []
        return [
            f"{self.name}: this run takes '{layout.answer}' for the answer, and not "
            f"{quoted(others)}; check that, and set data.answer_key"
        ]

    def see(self, row: Row, layout: Layout) -> Layout:
        if self._found != self.images.found:
            self._found = self.images.found
            self.sample.append(row)
            layout = self.with_images(layout)
        if len(self.sample) < 2 * SAMPLE_ROWS and not row.keys() <= self._columns:
            with contextlib.suppress(BadRow):
                layout.extract(row)
                self._columns.update(row)
                self.sample.append(row)
        return layout

    def with_images(self, layout: Layout) -> Layout:
        found = self.images.found or ()
        together = len(set(map(_series_of, found))) == 1 or not any(map(_TARGET.search, found))
        return with_image_columns(layout, self.images, self.sample, self.images.found, together)


def _series_of(column: str) -> str:
    """`view_1` and `view_2` counted as one column, and so did `view_a` and `view_b`."""
    lettered = LETTERED.fullmatch(column)
    if lettered:
        return f"{fold(lettered[1])}_"
    return fold(column).rstrip("s0123456789")
