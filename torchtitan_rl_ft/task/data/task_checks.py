"""Refuses data that would give the model another task than the user's."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.data import DataSection
from torchtitan_rl_ft.models.vision import is_text_model, pixel_settings
from torchtitan_rl_ft.task.data.choice_labels import label_problems
from torchtitan_rl_ft.task.data.columns import Columns
from torchtitan_rl_ft.task.data.dataset import Dataset
from torchtitan_rl_ft.task.data.inspection import Rows, by_layout
from torchtitan_rl_ft.task.data.prompt_template import SHOWN
from torchtitan_rl_ft.task.data.records import ImageRule
from torchtitan_rl_ft.task.data.rendering import ModelCannotSee
from torchtitan_rl_ft.task.data.shown_answers import shown_answers
from torchtitan_rl_ft.task.data.unseen import unseen_media, unseen_text


@dataclass(frozen=True)
class TaskChecks:
    config: DataSection
    model: Path
    whole_rows: bool
    """An environment gets each row, and sets the task."""

    compared: bool
    """A built-in reward compares the response with the answer."""

    def run(self, train: Dataset, sets: dict[str, Dataset], alike: Sequence[Dataset]) -> list[str]:
        """Return the warnings. Raises ConfigError, unless the data's policy makes every problem a
        warning. `alike` has the data of all sets of the mixture with this prompt template."""
        datasets = list(dict.fromkeys([train, *sets.values()]))
        found = [(text, True) for text in self._unknown_fields(train, alike)]
        media: list[str] = []
        for data in datasets:
            tables = [t for t in self.config.eval_sets if sets.get(t.name) is data]
            name = next((t.name for t in tables if t.prompt_template), "")
            is_chosen = any(each.answer_key for each in (self.config, *tables))
            key = f"evaluation set {name}: its prompt_template" if name else "data.prompt_template"
            for rows in by_layout(data):
                media += self._media_problems(rows, data.image_rule)
                found += [(text, True) for text in self._text_problems(rows, key, is_chosen)]
                found += [] if self.whole_rows else label_problems(rows, self.compared)
        found += [(text, True) for text in media]
        refused = dict.fromkeys(text for text, is_certain in found if is_certain)
        if refused and self.config.policy.checks_task:
            is_blind = media and not self.whole_rows and is_text_model(self.model)
            raise ConfigError(refused) from (ModelCannotSee(media[0]) if is_blind else None)
        return [text for text, _ in found]

    def _media_problems(self, rows: Rows, images: ImageRule) -> Iterator[str]:
        if images is not ImageRule.TEXT_ONLY:
            models = is_text_model(self.model), bool(pixel_settings(self.model))
            yield from unseen_media(rows, self.config.ignore_columns, self.whole_rows, *models)

    def _text_problems(self, rows: Rows, template_key: str, is_chosen: bool) -> Iterator[str]:
        yield from unseen_text(rows, self.config, self.whole_rows)
        for column in shown_answers(rows, is_chosen or self.compared):
            yield (
                f"{template_key} shows the model the answer '{column}'; name only columns or "
                f"fields without it, or write {{{{{column}}}}} for literal braces, or "
                f"{{{column}{SHOWN}}} to confirm"
            )

    def _unknown_fields(self, train: Dataset, datasets: Sequence[Dataset]) -> Iterator[str]:
        """A mistyped `{name?}` would leave its column out of every prompt."""
        for field in (field for field in train.layouts[0].fields if field.optional):
            columns = Columns("", [example.columns for data in datasets for example in data.sample])
            if not columns.find(field.column):
                yield f"data.prompt_template: there is no column '{field.column}'; {columns}"
