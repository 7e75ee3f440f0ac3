"""Selects training rows by their column `pass_rate`, which `torchtitan eval` writes."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from torchtitan_rl_ft.task.data.columns import blank, fold
from torchtitan_rl_ft.task.data.dataset import Dataset
from torchtitan_rl_ft.task.data.records import DataError, excerpt
from torchtitan_rl_ft.task.data.scan import entry_origin
from torchtitan_rl_ft.task.data.values import decode

COLUMN = "pass_rate"
KEY = "data.pass_rate"


def is_rate(column: str) -> bool:
    return fold(column) == fold(COLUMN)


def selected(data: Dataset, rows: np.ndarray, bounds: Sequence[float]) -> tuple[np.ndarray, int]:
    """Return those of `rows` whose rate is within `bounds`, and the number that have no rate.

    Raises:
        DataError: A file lacks the column, a value is no rate, or no row is left.
    """
    (low, high), rates = bounds, _rates(data)[rows]
    known = rates[~np.isnan(rates)]
    kept = rows[(low <= rates) & (rates <= high)]
    if len(kept):
        return kept, len(rows) - len(known)
    if not len(known):
        raise DataError(f"{data.name}: no training row has a {COLUMN}; rate them, or unset {KEY}")
    distinct = np.unique(known)
    shown = ", ".join(f"{rate:.3g}" for rate in distinct[:10]) + ", ..." * (len(distinct) > 10)
    raise DataError(
        f"{data.name}: none of the {len(rows):,} training rows has a {COLUMN} from {low:g} to "
        f"{high:g} (they have {shown}); widen {KEY}"
    )


def _rates(data: Dataset) -> np.ndarray:
    """Of every row, with NaN for an empty cell."""
    spellings, files = list(filter(is_rate, data.columns)), data.located.files
    rates, rated = np.full(len(data), np.nan), set()
    for index, file in enumerate(data.entries["file"].tolist() if spellings else ()):
        cells = data.cells(index)
        for value in [decode(cells[column]) for column in spellings if column in cells]:
            rated.add(file)
            if blank(value):
                continue
            if math.isnan(rate := _rate(value)):
                raise DataError(
                    f"{entry_origin(files, data.entries[index])}: the {COLUMN} {excerpt(value)} is "
                    "not a number from 0 to 1; correct it, or leave it empty"
                )
            rates[index] = rate
    lacking = sorted(set(np.unique(data.entries["file"]).tolist()) - rated)
    if lacking:
        raise DataError(
            f"{files[lacking[0]].name} has no column '{COLUMN}'; write it with `torchtitan eval "
            f"--pass-rates DIR`, or unset {KEY}"
        )
    return rates


def _rate(value: Any) -> float:
    """NaN if `value` is no rate. A CSV file has its numbers as text."""
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        if not isinstance(value, bool) and 0 <= float(value) <= 1:
            return float(value)
    return math.nan
