"""Writes scanned rows to JSON Lines files again, and checks that they give the same task."""

from __future__ import annotations

import base64
import itertools
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.models.images.marks import MARK
from torchtitan_rl_ft.models.images.packs import read_image
from torchtitan_rl_ft.task.data.columns import Row
from torchtitan_rl_ft.task.data.dataset import Dataset, Example
from torchtitan_rl_ft.task.data.formats import is_columnar
from torchtitan_rl_ft.task.data.image_columns import MEDIA_LEFT_OUT
from torchtitan_rl_ft.task.data.pass_rates import is_rate
from torchtitan_rl_ft.task.data.records import DataError
from torchtitan_rl_ft.task.data.template_arguments import without_padding
from torchtitan_rl_ft.task.data.values import encode


def write_rows(
    data: Dataset, rows: Iterable[int], folder: Path, split: str, added: Row
) -> list[Path]:
    """Write `rows` with the `added` columns at their end, and without an earlier pass rate.

    Files whose prompts or answers are in different columns stay apart, so the result may be several
    files, such as `train-00000.jsonl`. Raises DataError, ImageLost, OSError.
    """
    lost = next((text for text in data.warnings if MEDIA_LEFT_OUT in text), None)
    if lost:
        raise DataError(f"the rows cannot be written whole: {lost}")
    files = []
    examples = ((data[row], row) for row in rows)
    for _, alike in itertools.groupby(examples, lambda pair: pair[0].layout):
        files.append(folder / f"{split}-{len(files):05}.jsonl")
        with open(files[-1], "wb") as out:
            for example, row in alike:
                out.write(encode(_original(data, row, example) | added) + b"\n")
    return [files[0].rename(folder / f"{split}.jsonl")] if len(files) == 1 else files


def require_same(data: Dataset, rows: Sequence[int], copy: Dataset) -> None:
    """Raise DataError unless the model and the rewards get from `copy` what `rows` give them."""
    if len(copy) != len(rows):
        raise DataError(f"{data.name}: only {len(copy):,} of {len(rows):,} written rows are usable")
    for position, row in enumerate(rows):
        old, new = data[row], copy[position]
        if old.types:
            raise DataError(
                f"{old.origin}: a file cannot keep the Python types in '{next(iter(old.types[1]))}'"
                "; convert that column to text, numbers, lists or dicts"
            )
        padded = _is_padded(data, row)
        was, now = _task(old, padded), _task(new, padded)
        changed = [what for what in was if was[what] != now.get(what)]
        if changed:
            raise DataError(
                f"{old.origin}: {changed[0]} would differ in the written file; set "
                "data.prompt_key and data.answer_key, or convert the data to JSON Lines"
            )


def _task(example: Example, padded: bool) -> dict[str, Any]:
    return {
        "the prompt": (example.prompt, example.system_prompt, example.arguments),
        "the answer": example.answer,
        **{f"the column '{name}'": value for name, value in _cells(example, padded).items()},
    }


def _is_padded(data: Dataset, row: int) -> bool:
    return is_columnar(data.located.files[data.entries[row]["file"]])


def _cells(example: Example, padded: bool) -> Row:
    """In JSON, the nulls with which Arrow pads messages and tools could reach the model."""
    layout = example.layout
    trimmed = (layout.prompt, *layout.arguments.values()) if padded else ()
    return {
        name: without_padding(value, True) if name in trimmed else value
        for name, value in example.columns.items()
        if not is_rate(name)
    }


def _original(data: Dataset, row: int, example: Example) -> Row:
    """The row's own columns, with its images in place of their marks."""

    def restored(value: Any, source: Any = None) -> Any:
        """`source` is the value's entry in `image_paths`."""
        if isinstance(value, list):
            return [restored(*pair) for pair in itertools.zip_longest(value, source or ())]
        if isinstance(value, dict):
            if value.get("type") == "text" and (mark := MARK.fullmatch(str(value.get("text")))):
                return {"type": "image", "image": embedded(mark[1])}
            return {key: restored(item) for key, item in value.items()}
        if not (isinstance(value, str) and (mark := MARK.fullmatch(value))):
            return value
        if isinstance(source, tuple):
            return source[1]  # the absolute path
        return embedded(mark[1]) if source is None else source | {"bytes": embedded(mark[1])}

    def embedded(digest: str) -> str:
        return base64.b64encode(read_image(data.store.pack.parent, digest)).decode()

    every = _cells(example, _is_padded(data, row))
    cells = {name: every[name] for name in data.cells(row) if name in every}
    if not data.pack:
        return cells
    for name, value in cells.items():
        sources = example.image_paths.get(name)
        cells[name] = restored(
            value, sources if isinstance(value, list) else sources and sources[0]
        )
    return cells
