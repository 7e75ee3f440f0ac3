"""Chooses the evaluation prompts of each set, and keeps their questions out of every set's training
rows."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import xxhash

from torchtitan_rl_ft.config.sections.data import ALL_PROMPTS, held_out_count
from torchtitan_rl_ft.task.data import pass_rates
from torchtitan_rl_ft.task.data.dataset import Dataset
from torchtitan_rl_ft.task.data.opening import OpenedSet
from torchtitan_rl_ft.task.data.overlap import KEY as SAME_QUESTION
from torchtitan_rl_ft.task.data.overlap import rows_that_ask
from torchtitan_rl_ft.task.data.records import DataError
from torchtitan_rl_ft.task.data.used_questions import Rows, UsedQuestions

logger = logging.getLogger(__name__)

MIN_TASKS = 10
"""Data for an environment may just repeat a few rows, and leave it to the environment's seed to
choose the task. With fewer distinct rows than this, each copy can count as a task of its own, so
that some copies can be held out for evaluation."""


class Asked(NamedTuple):
    """The rows of an evaluation set whose questions must not be trained on."""

    data: Dataset
    rows: np.ndarray


class Questions:
    """What the evaluation sets of a whole mixture ask."""

    def __init__(self, asked: Sequence[Asked]) -> None:
        self.asked = asked
        hashes = [a.data.entries[key][a.rows] for a in asked for key in ("prompt", "question")]
        self._hashes = np.unique(np.concatenate([np.empty(0, "<u8"), *hashes]))

    def suspects(self, train: Dataset, rows: np.ndarray) -> np.ndarray:
        """Return the few `rows` that are worth comparing with each evaluation set."""
        hashes = self._hashes
        if not len(hashes):
            return rows[:0]
        own = np.stack([train.entries[key][rows] for key in ("prompt", "question")])
        return rows[(hashes[np.searchsorted(hashes, own) % len(hashes)] == own).any(0)]


class HoldOut:
    """Divides one set. The constructor chooses its evaluation prompts, and raises DataError.

    Args:
        opened: The set's data.
        eval_prompts: The most prompts in an evaluation set that names no number of its own.
        earlier: What the run's earlier stages have trained on is not evaluated, and what they have
            held out is not trained on.
        first_index: The `Prompt.index` of the set's first row.

    Attributes:
        chosen: The rows of each evaluation set, by its name.
        asked: What those sets ask.
        copies: Whether only an environment's seed tells the rows apart.
        asking_rows: The number of rows that `training_rows` has left out because they ask a
            question of the evaluation. It does not count held-out prompts.
        warnings: What the user should know.
    """

    def __init__(
        self,
        opened: OpenedSet,
        eval_prompts: int,
        earlier: UsedQuestions,
        first_index: int,
    ) -> None:
        self._data, self._config, self._whole_rows = opened.train, opened.config, opened.whole_rows
        self.chosen: dict[str, np.ndarray] = {}
        self.asked: list[Asked] = []
        self.asking_rows = 0
        self._trains = opened.table.weight != 0
        self.warnings: list[str] = []
        tasks, count = self._data.entries["prompt"], len(self._data)
        self._by_question = self._config.same_question != "prompt"
        self.copies = self._has_only_copies()
        if self.copies:
            # The rows are copies with the same prompt hash, so give each its own id instead. NumPy
            # guarantees that RandomState's numbers never change, so every job holds out the
            # same rows.
            tasks = np.random.RandomState(0).permutation(count)
        elif self._data in opened.evaluation.values():
            tasks = self._tasks(self._data, 1 / (self._config.eval_fraction or 1))
        self._earlier, self._first_index = earlier, first_index
        self._held_out = earlier.has_held_out(self.rows(np.arange(count)), self._by_question)
        for table in opened.tables:
            data, limit = opened.evaluation[table.name], table.prompts or eval_prompts
            if data is self._data:
                chosen = self._hold_out(tasks, held_out_count(limit))
                self._held_out |= np.isin(tasks, tasks[chosen])
                self.asked.append(Asked(data, chosen))
            else:
                # No row of the data is trained on, even if a limit leaves it out of the set.
                every = self._untrained(Rows(data, np.arange(len(data))))
                left_out = len(data) - len(every)
                if left_out:
                    self.warnings.append(
                        f"{data.name}: the evaluation leaves out {left_out:,} of {len(data):,} "
                        "rows, because an earlier stage has trained on them"
                    )
                chosen = every
                if limit != ALL_PROMPTS:
                    own = count + every if self.copies else self._tasks(data, limit)[every]
                    chosen = every[_distinct_rows(own, limit)]
                self.asked.append(Asked(data, every))
            self.chosen[table.name] = chosen

    def rows(self, rows: np.ndarray, data: Dataset | None = None) -> Rows:
        """These rows of `data`, which is the training data by default."""
        is_copy = self.copies and data in (None, self._data)
        return Rows(data or self._data, rows, self._first_index if is_copy else None)

    def _tasks(self, data: Dataset, enough: float) -> np.ndarray:
        """The hash by which a row is chosen for an evaluation that needs `enough` tasks.

        It is that of the prompt, so that a job with and one without an environment hold out the
        same rows. Only if the prompts do not tell an environment's tasks apart is it the row's.
        """
        stored, prompts = data.entries["prompt"], data.store.prompts
        if prompts is None or self._config.hold_out_by_row:
            return stored
        different = len(np.unique(prompts))
        repeats = different < len(np.unique(stored))
        return (
            stored
            if repeats and (different < round(enough, 6) or not self._by_question)
            else prompts
        )

    def _untrained(self, every: Rows) -> np.ndarray:
        """Return the rows that no earlier stage has trained on. Raises DataError if none is."""
        rows = every.rows[~self._earlier.has_trained(every, self._by_question)]
        if not len(rows):
            raise DataError(
                f"{every.data.name}: an earlier stage has trained on every row, so none can be "
                "evaluated. To keep that stage's held-out prompts, name its data in "
                "data.eval_path; or name other prompts there, or set rl.eval_prompts = 0"
            )
        return rows

    def training_rows(self, questions: Questions, state: Any) -> np.ndarray:
        """Return the rows that are not held out, and ask none of the `questions`. `state` is the
        set's stored position, or None. Raises DataError."""
        if not self._trains:
            return np.empty(0, int)
        rows = others = np.flatnonzero(~self._held_out)
        if not len(rows) and len(self._earlier.held_out):
            raise DataError(
                f"{self._data.name}: this or an earlier stage holds out every row, so none is left "
                "to train on: name other data, or start a new run"
            )
        rows = self._without_questions(rows, Questions([]) if self.copies else questions, state)
        self.asking_rows = len(others) - len(rows)
        decides = self._config.same_question == "auto" and not self._config.policy.training_rows
        if not len(rows) or (2 * len(rows) < len(others) and decides):
            raise DataError(self._few_rows_left(len(rows), questions))
        if self.asking_rows:
            logger.info("not training on %d rows that ask an evaluation question", self.asking_rows)
        return self._selected(rows) if self._config.pass_rate else rows

    def _selected(self, rows: np.ndarray) -> np.ndarray:
        """Apply `data.pass_rate`. It comes last, so that every range has the same evaluation."""
        kept, unrated = pass_rates.selected(self._data, rows, self._config.pass_rate)
        if unrated:
            self.warnings.append(
                f"{self._data.name}: not training on {unrated:,} rows whose pass_rate is empty"
            )
        return kept

    def _hold_out(self, tasks: np.ndarray, limit: int) -> np.ndarray:
        """Return up to `limit` rows of the training data for an evaluation set."""
        fraction, count = self._config.eval_fraction, len(np.unique(tasks))
        share = int(round(count * fraction, 6))
        if fraction and not share:
            self.warnings.append(
                f"{self._data.name}: too few prompts ({count}) to hold any out, so there "
                "is no evaluation; raise data.eval_fraction or set data.eval_path"
            )
        every = np.arange(len(tasks))
        rows = self._untrained(self.rows(every)) if share else every
        return rows[_distinct_rows(tasks[rows], min(limit, share))]

    def _without_questions(self, rows: np.ndarray, questions: Questions, state: Any) -> np.ndarray:
        """Return `rows` without those that ask a question of the evaluation. Raises DataError."""
        train, whole_rows, asked = self._data, self._whole_rows, questions.asked
        keeps = np.zeros(len(train), bool)
        keeps[rows] = True
        suspects = questions.suspects(train, rows)
        for each in asked:
            prompts = each.data.entries["prompt"][each.rows]
            keeps[suspects[np.isin(train.entries["prompt"][suspects], prompts)]] = False
            is_others = not any(each is own for own in self.asked)
            if is_others and each.data.fingerprint == train.fingerprint:
                # The same rows and their copies, which another template may word otherwise.
                keeps[np.isin(each.data.entries["prompt"], prompts)] = False
        own_rule = self._config.policy.training_rows
        if own_rule:
            rows, warnings = own_rule(train, np.flatnonzero(keeps), asked, whole_rows, state)
            self.warnings += warnings
            return rows
        rule = self._config.same_question
        for each in asked:
            suspects = suspects[keeps[suspects]]
            if len(suspects):
                keeps[rows_that_ask(train, suspects, *each, rule, whole_rows)] = False
        return np.flatnonzero(keeps)

    def _few_rows_left(self, left: int, questions: Questions) -> str:
        own = self._data.entries["question"]
        asking = [
            a.data
            for a in questions.asked
            if np.isin(a.data.entries["question"][a.rows], own).any()
        ] or [a.data for a in questions.asked]
        names = ("the held-out rows" if data is self._data else data.name for data in asking)
        remedy = "evaluate on other data (data.eval_path, data.eval_sets)"
        if self._config.same_question != "prompt":
            remedy += f'; if the system message sets the task, set {SAME_QUESTION} = "prompt"'
        if left:
            remedy += f'; to train on the rest, set {SAME_QUESTION} = "last_message"'
        few = f"only {left:,} are" if left else "none is"
        return (
            f"{self._data.name}: {self.asking_rows:,} of {len(self._data):,} rows ask a question "
            f"of {' or '.join(dict.fromkeys(names))}, so {few} left to train on: {remedy}"
        )

    def _has_only_copies(self) -> bool:
        """Return whether the data just repeats a few rows for an environment, whose seed then tells
        the tasks apart."""
        if not self._whole_rows:
            return False
        different = len(np.unique(self._data.entries["prompt"]))
        return different == 1 or different < min(MIN_TASKS, len(self._data) / 2)


def _distinct_rows(tasks: np.ndarray, limit: int) -> np.ndarray:
    """Return the first row of each of the `limit` smallest hashes in `tasks`, a choice that depends
    on neither the seed nor the order of the file."""
    return np.sort(np.unique(tasks, return_index=True)[1][:limit])


def rows_digest(rows: np.ndarray) -> str:
    """Return the hash by which a stored position names its training rows."""
    return xxhash.xxh3_64_hexdigest(rows.astype("<i8").tobytes())
