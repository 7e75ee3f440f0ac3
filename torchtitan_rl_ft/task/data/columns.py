"""Columns by name: their spellings, their nested fields, and their values in one row."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.task.data.messages import parse_cell
from torchtitan_rl_ft.task.data.records import BadRow, DataError, excerpt

Row = dict[str, Any]

_MISSING = object()
_SPREADSHEET_ERRORS = {"#N/A", "#VALUE!", "#REF!", "#DIV/0!", "#NAME?", "#NUM!", "#NULL!"}


class Columns:
    """Finds columns in a sample of rows, ignoring case, spaces and underscores."""

    def __init__(self, name: str, sample: list[Row]) -> None:
        self.data, self._sample = name, sample
        self._names = list(dict.fromkeys(c for row in sample for c in row))
        self._spellings: dict[str, list[str]] = {}
        for column in self._names:
            self._spellings.setdefault(fold(column), []).append(column)
        self._nested = sorted(
            {f"{c}.{k}" for row in sample for c, v in row.items() if isinstance(v, dict) for k in v}
        )

    def __str__(self) -> str:
        names = self._names + self._nested
        more = f" and {len(names) - 50} more" if len(names) > 50 else ""
        return f"the columns are {', '.join(map(excerpt, names[:50])) or 'none'}{more}"

    def first(self, keys: Iterable[str], *but: str, numbers: bool = True) -> str:
        """The first of `keys` other than `but`, preferring one with values. `numbers`: whether
        numbers count as values, which they do not in a "Problem" column of 1, 2, 3."""
        found = self.among(keys, *but)
        return next((c for c in found if self.has_values(c, numbers)), found[0] if found else "")

    def among(self, keys: Iterable[str], *but: str) -> list[str]:
        """Those of `keys` that exist, other than `but`, as the data spells them."""
        return [c for key in keys if (c := self.find(key)) and fold(c) not in map(fold, but)]

    def has_values(self, column: str, numbers: bool = True) -> bool:
        values = (lookup(row, column) for row in self._sample)
        return any(not blank(v) and (numbers or not str(v).isdigit()) for v in values)

    def named(self, key: str, option: str) -> str:
        column = self.find(key)
        if column:
            return column
        hint = near_miss(key, self._names + self._nested)
        raise DataError(f"{self.data} has no column '{key}' ({option}); {self}{hint}")

    def find(self, key: str) -> str:
        spellings = self._spellings.get(fold(key), [])
        if not spellings and fold(key.partition(".")[0]) not in self._spellings:
            return ""
        counts = {
            c: sum(lookup(row, c) is not _MISSING for row in self._sample)
            for c in (key, *spellings)
        }
        best = max(counts, key=counts.__getitem__)
        return best if counts[best] else ""


def fold(name: str) -> str:
    return re.sub(r'[\s_"\u200b\ufeff-]', "", name).casefold()


def lookup(row: Row, key: str) -> Any:
    """The column `key`, else the nested field `a.b` or list item `a.0`."""
    if key in row:
        return row[key]
    value: Any = row
    for part in key.split("."):
        if isinstance(value, str):
            value = parse_cell(value)
        if isinstance(value, list) and part.isdecimal() and int(part) < len(value):
            value = value[int(part)]
        elif isinstance(value, dict) and part in value:
            value = value[part]
        else:
            return _MISSING
    return value


def blank(value: Any) -> bool:
    if isinstance(value, str):
        return not value or value.isspace()
    return value is None or value is _MISSING


def required(row: Row, column: str, what: str) -> Any:
    value = lookup(row, column)
    if value is _MISSING:
        has = ", ".join(map(excerpt, list(row)[:20])) or "no columns"
        raise BadRow(f"no {what}: '{column}' is missing; the row has {has}")
    if blank(value):
        raise BadRow(f"no {what}: '{column}' is {'null or NaN' if value is None else 'empty'}")
    if isinstance(value, str) and value in _SPREADSHEET_ERRORS:
        raise BadRow(f"no {what}: '{column}' holds the spreadsheet error {value}")
    return value
