"""One set of a mixture: its rows as prompts, and its position in them."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.models.images.marks import marks_in
from torchtitan_rl_ft.models.vision import vision_of
from torchtitan_rl_ft.task.data.dataset import Dataset
from torchtitan_rl_ft.task.data.holding_out import HoldOut, rows_digest
from torchtitan_rl_ft.task.data.messages import has_question
from torchtitan_rl_ft.task.data.opening import OpenedSet, naming_set
from torchtitan_rl_ft.task.data.overlap import KEY as SAME_QUESTION
from torchtitan_rl_ft.task.data.prompt_template import SHOWN
from torchtitan_rl_ft.task.data.rendering import Renderer
from torchtitan_rl_ft.task.data.shuffle import ShuffledVisits
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt

logger = logging.getLogger(__name__)

MIN_EXTREMES = 30
"""The fewest extreme rows that are checked of a set, however small its part of a mixture is."""

SET_COLUMN = "eval_set"
"""The column that is added to every row if the job has named evaluation sets. It holds the name of
the row's set, or None in a training row."""


class TrainingSet:
    """Renders the rows of one set, and visits those in `train_rows` epoch by epoch.

    Args:
        opened: The set's data.
        hold_out: Has chosen the set's evaluation prompts.
        train_rows: The rows to train on.
        first_index: The `Prompt.index` of the set's first row.
        renderer: Has the set's keys.
        context: The job's seed and model folder.
        first_epoch: That of the run's stage.
    """

    def __init__(
        self,
        opened: OpenedSet,
        hold_out: HoldOut,
        train_rows: np.ndarray,
        first_index: int,
        renderer: Renderer,
        context: PluginContext,
        first_epoch: int,
    ) -> None:
        self.opened, self.hold_out, self.train_rows = opened, hold_out, train_rows
        self.name, self.data, self._config = opened.table.name, opened.train, opened.config
        self.indices = range(first_index, first_index + len(self.data))
        self.renderer, self._whole_rows = renderer, opened.whole_rows
        has_images = any(data.pack for data in opened.datasets)
        self._vision = vision_of(context.model_path) if has_images else None
        size = max(1, len(train_rows))  # a set with the weight 0 has none, and is never visited
        self.visits = ShuffledVisits(
            size, context.seed, self._config.shuffle, self.name, first_epoch
        )
        self._unrenderable: set[int] = set()
        # In the prompt template, ":shown" only confirms that the answer is revealed. So a
        # resume must not take its addition for a change of the data.
        template = self._config.prompt_template.replace(SHOWN + "}", "}")
        columns = dict.fromkeys((template or e.prompt, e.answer) for e in self.data.layouts)
        self._identity = {
            "content": self.data.fingerprint,
            "columns": [name for pair in columns for name in pair],
            "training_rows": rows_digest(train_rows),
        }

    @property
    def weight(self) -> float:
        """As configured, or else the number of training rows."""
        weight = self.opened.table.weight
        return len(self.train_rows) if weight is None else weight

    @property
    def is_unusable(self) -> bool:
        """Whether `next` has skipped every training row."""
        return len(self._unrenderable) == len(self.train_rows)

    def next(self) -> Prompt | None:
        """Visit the next training row. Returns None, or raises, like `try_prompt`."""
        ((epoch, i),) = self.visits.next(1)
        if i not in self._unrenderable:
            prompt = self.try_prompt(self.data, int(self.train_rows[i]), epoch)
            if prompt:
                return prompt
            self._unrenderable.add(i)
        return None

    def held_out(self, eval_set: str) -> Iterator[Prompt]:
        """Yield the prompts of one of the set's evaluation sets. Raises like `try_prompt`."""
        data, rows = self.opened.evaluation[eval_set], self.hold_out.chosen[eval_set]
        return filter(None, (self.try_prompt(data, int(i), 0, eval_set) for i in rows))

    def extremes(self, share: float) -> Sequence[int]:
        """The `Prompt.index` of this `share` of the rows that are most likely to be refused."""
        rows = self.data.store.summary.extremes
        return [self.indices[row] for row in rows[: max(MIN_EXTREMES, round(share * len(rows)))]]

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the set, with the fingerprints by which `load_state_dict`
        recognizes the same data."""
        commit = self.data.commits.get(self.data.name, "")
        return self.visits.state_dict() | self._identity | {"commit": commit}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Raises ValueError if the data, the choice of columns or the held-out rows have changed,
        because the position would then stand for other prompts."""
        commit = state.get("commit")
        restore = f"end data.path with @{commit}" if commit else "restore it"
        changes = {
            "content": f"the content has changed since the run started; {restore}",
            "columns": f"the run was started with the columns {state.get('columns')}; restore "
            "data.prompt_key, data.prompt_template and data.answer_key",
            "training_rows": "the held-out rows have changed since the run started; restore "
            "data.eval_fraction, data.eval_path, data.eval_split, data.eval_sets, data.pass_rate, "
            f"{SAME_QUESTION} and rl.eval_prompts",
        }
        for key, problem in changes.items():
            if state.get(key) != self._identity[key]:
                is_object = any(data.located.files[0].kind for data in self.opened.datasets)
                if key != "columns" and is_object:
                    problem += (
                        " (the script must build the same rows in the same order, so give "
                        "shuffle(), train_test_split() and any random generator a seed)"
                    )
                raise ValueError(
                    f"{self.data.name}: {problem}, or start a new run in another job.dump_folder"
                )
        self.visits.load_state_dict(state)

    def try_prompt(
        self, dataset: Dataset, index: int, epoch: int, eval_set: str = ""
    ) -> Prompt | None:
        """Return the row as a prompt, or None if it cannot be rendered and the job skips bad rows.

        Raises ConfigError if the job does not skip them.
        """
        try:
            return self.prompt(dataset, index, epoch, eval_set)
        except ConfigError as e:
            if not (self._config.skip_bad_rows or self._config.policy.skips_refused_rows):
                raise ConfigError(
                    f"{e}; set data.skip_bad_rows = true to leave such rows out. For a new run, "
                    "you can instead fix them, or set data.chat_template"
                ) from e
            logger.info("%s; skipping the row", e)
            return None

    def prompt(self, dataset: Dataset, index: int, epoch: int, eval_set: str = "") -> Prompt:
        """Build the prompt for row `index` of `dataset`.

        Raises ConfigError if the chat template refuses the row.
        """
        row = dataset[index]
        # If the environment's reset supplies the question, there is nothing to render yet.
        lacks_question = self._whole_rows and not has_question(row.prompt)
        with naming_set(self.name):
            text = "" if lacks_question else self.renderer.text(row)
        raw = row.prompt if isinstance(row.prompt, str) else self.renderer.messages(row)
        answer, columns = dataset.typed(row)
        columns = columns | ({SET_COLUMN: eval_set or None} if self._config.eval_sets else {})
        vision = self._vision
        limit = self._config.max_image_pixels
        seen = [vision.seen_size(mark, limit) for mark in marks_in(text)] if vision else []
        index += self.indices.start if dataset is self.data else 0
        origin, paths = row.origin, row.image_paths
        return Prompt(
            text, answer, epoch, index, columns, raw or None, origin, seen, paths, self.name
        )
