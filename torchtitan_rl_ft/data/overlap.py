"""Finds training rows that ask an evaluation question within other messages.

Entries are those of `scan.INDEX`: a *question* is the last user message of a *prompt*.
"""

from __future__ import annotations

import numpy as np

from torchtitan_rl_ft.data.scan import NO_ANSWER_HASH

MAX_WORDINGS = 8
"""A question in more different prompts than this, such as "Solve it.", is not itself the task."""


def shared_questions(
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


def relabelled_tasks(train: np.ndarray, evaluation: np.ndarray) -> np.ndarray:
    """For entries of whole rows: a mask of `train` rows that have the question and the answer of an
    evaluation row, if questions repeat so rarely that they seem to be the tasks."""
    are_tasks = len(np.unique(train["question"])) > max(MAX_WORDINGS, 0.9 * len(train))
    asked, evaluated = (data["question"] * 3 + data["answer"] for data in (train, evaluation))
    return np.isin(asked, evaluated) & (train["answer"] != NO_ANSWER_HASH) & are_tasks


def _with_more_than(count: int, field: str, entries: np.ndarray) -> np.ndarray:
    """The questions that have more than `count` different values of `field`."""
    _, pairs = np.unique(entries["question"] * 3 + entries[field], return_index=True)
    questions, counts = np.unique(entries["question"][pairs], return_counts=True)
    return questions[counts > count]
