"""Which rewards give an evaluation an accuracy."""

import pytest
from scripted_evaluation import evaluate


def logging(key, values):
    return [{"score": 0.5, key: value} for value in values]


@pytest.mark.parametrize(
    ("results", "accuracy"),
    [
        ({"mine": [1, 0, 0, 0]}, 0.25),
        ({"math": [1, 0, None, None]}, 0.5),
        ({"mine": [1, 0.5]}, None),
        ({"mine": [1, -1]}, None),
        ({"mine": [None]}, None),
        ({"mine": logging("accuracy", [1, 1, 1, 0])}, 0.75),
        ({"mine": logging("acc", [True, False])}, 0.5),
        ({"mine": logging("accuracy", [100, 0])}, None),
        ({"mine": [*logging("acc", [1]), 0.5]}, None),
        ({"format": [1, 1], "mine": logging("acc", [1, 0])}, 0.5),
        ({"format": [1, 1], "exact_match": [1, 0]}, 0.5),
        ({"format": [1, 1], "mine": [1, 0]}, None),
        ({"a": logging("acc", [1]), "b": logging("acc", [0])}, None),
    ],
)
def test_accuracy(results, accuracy):
    answers = zip(*results.values(), strict=True)
    record = evaluate([dict(zip(results, answer, strict=True)) for answer in answers])
    assert record["accuracy"] == accuracy
