"""What the readers of all formats take and return."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.config.policies import DataPolicy
from torchtitan_rl_ft.task.plugins.typed_json import Tag


class DataError(ValueError):
    """The data cannot be used. The message has one problem per line."""


class DataNotFound(DataError, FileNotFoundError):
    """Nothing exists at the path."""


class BadRow(ValueError):
    """One row cannot be used. The caller adds the file and the line."""


class ImageRule(StrEnum):
    """The values of `data.images`."""

    AUTO = "auto"
    ALL_COLUMNS = "all"
    """The model sees every image column, and file names count as images for every model."""

    TEXT_ONLY = "none"


@dataclass(frozen=True)
class ImageOptions:
    rule: ImageRule = ImageRule.AUTO
    folder: str = ""
    """`data.image_folder`."""

    text_model: bool = False


@dataclass(frozen=True, kw_only=True)
class ReadOptions:
    """The keys of `[data]` that decide which rows a file gives."""

    max_row_bytes: int
    prompt_key: str | list[str] = ""
    prompt_template: str = ""
    answer_key: str | list[str] = ""
    ignore_columns: tuple[str, ...] = ()
    encoding: str = ""
    skip_bad_rows: bool = False
    whole_rows: bool = False
    """An environment gets each row, so any column may hold the task, and none has to."""

    listed: bool = False
    """The files come from a list of paths, so each may spell the columns in its own way."""

    images: ImageOptions = field(default=ImageOptions(), repr=False)
    """Not in the `repr`, which names the rows that runs have kept."""

    with_tests: bool = field(default=False, repr=False)
    """The `code` reward scores the rows."""

    has_begun: bool = field(default=False, repr=False)
    """A run has trained on this data, and must go on with the header that it has taken."""

    guess_text: bool = field(default=False, repr=False)
    policy: DataPolicy = field(default=DataPolicy(), repr=False)

    def too_large(self) -> BadRow:
        return BadRow(
            f"the row is too large: the size limit is {self.max_row_bytes:,} bytes "
            "(data.max_row_bytes)"
        )


class DataFile(NamedTuple):
    path: Path
    name: str
    """What messages call the file."""

    kind: str = ""
    """For the rows of a script's object: "table" if it had fixed columns, or else "rows"."""


class Record(NamedTuple):
    number: int
    """Where the row starts, from 1."""

    row: dict[str, Any] | BadRow
    unit: str = "line"
    """What `number` counts: "row" where lines do not tell rows apart."""

    types: Tag = None
    """The Python types of a row from a script's object."""


def origin(file: DataFile, unit: str, number: int) -> str:
    return f"row {number} of {file.name}" if file.kind else f"{file.name}, {unit} {number}"


def quoted(columns: Iterable[str]) -> str:
    return listed(list(map(excerpt, columns)))


def excerpt(value: Any, length: int = 60) -> str:
    """The start of a value, on one line, for a message."""
    text = value.strip() if isinstance(value, str) else str(value)
    return repr(text[:length]) + ("..." if len(text) > length else "")
