"""The training rows of a run with `data.lenient`, whose order depends on them.

0.2.0 left out only the evaluation's own prompts. Later releases also left out a row with the
*question* (the last user message) and the answer of one. Entries are those of `scan.INDEX`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from torchtitan_rl_ft.task.data.dataset import Dataset
from torchtitan_rl_ft.task.data.holding_out import rows_digest
from torchtitan_rl_ft.task.data.overlap import rows_that_ask
from torchtitan_rl_ft.task.data.scan import NO_ANSWER_HASH

MAX_WORDINGS = 8
"""A question in more different prompts than this, such as "Solve it.", is not itself the task."""


def rows_and_warnings(
    train: Dataset,
    rows: np.ndarray,
    asked: Sequence[tuple[Dataset, np.ndarray]],
    whole_rows: bool,
    cursor: Any,
) -> tuple[np.ndarray, list[str]]:
    """Return `training_rows`, and a warning if a new run would leave out more of them."""
    rows = training_rows(train, rows, asked, whole_rows, cursor)
    found = (rows_that_ask(train, rows, *each, "conversation", False) for each in asked)
    count = 0 if whole_rows else len(set().union(*found))
    if not count:
        return rows, []
    return rows, [
        f"{train.name}: this run keeps its {count:,} training rows that ask an evaluation "
        "question; only a new run leaves them out"
    ]


def training_rows(
    train: Dataset,
    rows: np.ndarray,
    asked: Sequence[tuple[Dataset, np.ndarray]],
    whole_rows: bool,
    cursor: Any,
) -> np.ndarray:
    """Leave out of `rows` what the run's release left out for asking an evaluation's question.

    Args:
        rows: The rows of `train` that are no evaluation prompts.
        asked: Each evaluation set's data and rows.
        cursor: The run's position in the data, or None.
    """
    stored = cursor.get("training_rows") if isinstance(cursor, dict) else None
    if whole_rows or stored == rows_digest(rows):
        return rows
    for data, chosen in asked:
        evaluation = data.entries[chosen]
        asking = rows[np.isin(train.entries["question"], evaluation["question"])[rows]]
        same, similar = _shared_questions(train.entries[asking], evaluation, data is train)
        left_out = similar if same.sum() == len(rows) else same
        rows = rows[~np.isin(rows, asking[left_out])]
    return rows


def _shared_questions(
    train: np.ndarray, evaluation: np.ndarray, one_data_set: bool
) -> tuple[np.ndarray, np.ndarray]:
    """Masks of `train`, whose questions are all in `evaluation`: (same task, perhaps the same).

    If a data set gives a question different answers, its other messages hold the task. Two data
    sets may also just write an answer differently.
    """
    both, questions = np.concatenate([train, evaluation]), train["question"]
    shared = ~np.isin(questions, _with_more_than(MAX_WORDINGS, "prompt", both))
    for data in [both] if one_data_set else [train, evaluation]:
        shared &= ~np.isin(questions, _with_more_than(1, "answer", data))
    agreed = ~np.isin(questions, _with_more_than(1, "answer", both))
    by_chance = 2 * len(np.unique(questions[agreed])) < len(np.unique(questions))
    same = shared & agreed & (train["answer"] != NO_ANSWER_HASH) & (not by_chance)
    if one_data_set:
        return same, shared & ~same & (not by_chance)
    asked_alone = np.isin(questions, evaluation["prompt"])
    return same, (shared | asked_alone) & ~same


def _with_more_than(count: int, field: str, entries: np.ndarray) -> np.ndarray:
    """The questions that have more than `count` different values of `field`."""
    _, pairs = np.unique(entries["question"] * 3 + entries[field], return_index=True)
    questions, counts = np.unique(entries["question"][pairs], return_counts=True)
    return questions[counts > count]
