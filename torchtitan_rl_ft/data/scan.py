"""One pass over the data: check every row, store the good ones and index them."""

from __future__ import annotations

import functools
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import IO, Any

import msgspec
import numpy as np
import xxhash

from torchtitan_rl_ft.data.columns import Row, fold
from torchtitan_rl_ft.data.formats import read_records
from torchtitan_rl_ft.data.image_columns import ImageColumns, ImagePaths
from torchtitan_rl_ft.data.image_files import ImageFiles, PackSummary
from torchtitan_rl_ft.data.layout import Layout, detect_layout
from torchtitan_rl_ft.data.messages import Messages, has_question, last_question
from torchtitan_rl_ft.data.records import (
    BadRow,
    DataError,
    DataFile,
    ImageRule,
    ReadOptions,
    Record,
    origin,
)
from torchtitan_rl_ft.data.seen_images import require_seen_images, with_image_columns
from torchtitan_rl_ft.data.template_arguments import row_arguments
from torchtitan_rl_ft.data.values import decode, encode
from torchtitan_rl_ft.images.marks import marks_in

SAMPLE_ROWS = 200
MAX_REPORTED = 10
MAX_COLUMNS = 10_000
INDEX = np.dtype(
    [(name, "<u8") for name in ("start", "size", "prompt", "question", "answer", "number")]
    + [("arguments", "<u4"), ("file", "<u4"), ("is_line", "?")]
)
"""Per row: where its JSON is stored, its origin, and hashes of its prompt, last user message,
answer and arguments for the chat template. With `whole_rows`, "prompt" is the hash of the row."""

NEXT_PART = b"\n"
"""Separates a row's JSON, its type tags (plugins/typed_json.py) and the paths of its images. Empty
parts at the end are left out. The fingerprint does not cover the paths, so that data can move."""

NO_ANSWER_HASH = xxhash.xxh3_64_intdigest(encode(None))
_ENTRY = struct.Struct("<6Q2I?")


@dataclass(frozen=True)
class DataSummary:
    rows: int
    layout: Layout
    columns: list[str]
    fingerprint: str
    """Hash of the rows' values, independent of file names, times and compression."""

    warnings: list[str]
    notable: list[int]
    """The rows in which a column or an argument of the chat template first has a value."""

    pack: PackSummary | None = None
    images: ImageRule = field(default=ImageRule.AUTO, compare=False)


def scan(
    name: str, files: list[DataFile], options: ReadOptions, out: IO[bytes], pack: IO[bytes] | None
) -> DataSummary:
    """Write the rows and then their INDEX to `out`, and their images to `pack`. Raises DataError,
    PackNeeded."""
    images = ImageColumns(image_files := ImageFiles(pack), options)
    sample = _first_rows(name, files, options, images)
    layout = with_image_columns(detect_layout(name, sample, options), images, sample)
    try:
        summary = _Scan(files, options, layout, sample, images).run(name, out)
    finally:  # this error also explains the rows whose placeholders got no image
        require_seen_images(name, layout, images, sample)
    final = with_image_columns(detect_layout(name, sample, options), images, sample)
    if final != layout:  # a column appeared late
        final = replace(
            final, prompt=layout.prompt or final.prompt, answer=layout.answer or final.answer
        )
        out.seek(0)
        out.truncate()
        summary = _Scan(files, options, final, sample, images).run(name, out)
    return replace(summary, pack=image_files.finish(), images=options.images.rule)


def _first_rows(
    name: str, files: list[DataFile], options: ReadOptions, images: ImageColumns
) -> list[Row]:
    """The first readable rows. Raises DataError if there are none."""
    sample: list[Row] = []
    problems: list[str] = []
    spellings: dict[str, str] = {}
    for file, record in ((f, r) for f in files for r in _records(f, options, [], spellings)):
        try:
            sample.append(decode(images.stored(file, record)[0]))
        except BadRow as e:
            if len(problems) < MAX_REPORTED:
                problems.append(f"{origin(file, record.unit, record.number)}: {e}")
            elif not options.skip_bad_rows:
                break
        if len(sample) == SAMPLE_ROWS:
            break
    if not sample:
        raise DataError("\n".join(problems) or f"{name} is empty: it has no rows")
    return sample


def _records(
    file: DataFile, options: ReadOptions, warnings: list[str], spellings: dict[str, str]
) -> Iterator[Record]:
    """In a list of paths, a column keeps its first spelling, which `spellings` collects."""
    spelled = functools.cache(lambda name: spellings.setdefault(fold(str(name)), name))
    for record in read_records(file, options, warnings):
        if options.listed and isinstance(record.row, dict):
            row = {spelled(name): value for name, value in record.row.items()}
            if len(row) == len(record.row):  # or it has both `a` and `A`
                types = record.types and [
                    "dict",
                    {spelled(c): t for c, t in record.types[1].items()},
                ]
                record = record._replace(row=row, types=types)
        yield record


def entry_origin(files: list[DataFile], entry: Any) -> str:
    return origin(files[entry["file"]], "line" if entry["is_line"] else "row", entry["number"])


class _Scan:
    def __init__(
        self,
        files: list[DataFile],
        options: ReadOptions,
        layout: Layout,
        sample: list[Row],
        images: ImageColumns,
    ) -> None:
        """Rows that introduce a column are appended to `sample`."""
        self._files, self._options, self._layout, self._sample = files, options, layout, sample
        self._images, self._image_columns = images, images.found
        self._columns: dict[str, None] = {}
        self._warnings: list[str] = []
        self._problems: list[str] = []
        self._good = self._bad = 0
        self._first_values: dict[str, int] = {}
        self._unusable: dict[str, list[int]] = {}

    def run(self, name: str, out: IO[bytes]) -> DataSummary:
        index, digest, start = bytearray(), xxhash.xxh3_128(), 0
        for data, paths, fields in self._good_rows():
            digest.update(data)
            if paths:
                data += NEXT_PART * (2 - data.count(NEXT_PART)) + encode(paths)
            index += _ENTRY.pack(start, len(data), *fields)
            start += out.write(data)
            self._good += 1
        out.write(index)
        entries = np.frombuffer(index, INDEX)
        self._report_bad_rows(name, self._good)
        self._warnings += _conflicts(self._files, entries)
        self._warnings += [
            f"{entry_origin(self._files, entries[rows[0]])}: the chat template does not get "
            f"'{column}', which does not consist of JSON objects (rows like this: {len(rows):,}); "
            "correct it, or name it in data.prompt_template or data.ignore_columns"
            for column, rows in self._unusable.items()
        ]
        self._warnings += [f"{name}: {warning}" for warning in sorted(self._images.warnings)]
        columns, notable = list(self._columns), sorted(set(self._first_values.values()))
        return DataSummary(
            self._good, self._layout, columns, digest.hexdigest(), self._warnings, notable
        )

    def _good_rows(self) -> Iterator[tuple[bytes, ImagePaths, tuple[int, ...]]]:
        spellings: dict[str, str] = {}
        for position, file in enumerate(self._files):
            number = 0
            for record in _records(file, self._options, self._warnings, spellings):
                number, _, unit, _ = record
                try:
                    data, types, paths = self._images.stored(file, record)
                    row = decode(data)
                    if self._images.found != self._image_columns:
                        self._image_columns = self._images.found
                        self._sample.append(row)
                        self._layout = with_image_columns(self._layout, self._images, self._sample)
                    hashes = self._check(row)
                    if types:
                        data += NEXT_PART + encode(types)
                    yield data, paths, (*hashes, number, self._note(row), position, unit == "line")
                except BadRow as e:
                    self._bad += 1
                    if self._bad <= MAX_REPORTED:
                        self._problems.append(f"{origin(file, unit, number)}: {e}")
                    elif not self._options.skip_bad_rows:
                        return
            if not number:
                self._warnings.append(f"{file.name} is empty: it has no rows")

    def _check(self, row: Row) -> tuple[int, int, int]:
        """Hashes of the prompt, its last user message and the answer. Raises BadRow."""
        prompt, answer = self._layout.extract(row)
        if not row.keys() <= self._columns.keys():
            if len(self._columns.keys() | row.keys()) > MAX_COLUMNS:
                raise BadRow(f"the data has more than {MAX_COLUMNS:,} different columns")
            self._columns.update(dict.fromkeys(row))
            if len(self._sample) < 2 * SAMPLE_ROWS:
                self._sample.append(row)
        system, whole_rows = self._layout.system_prompt(row), self._options.whole_rows
        whole = question = _prompt_hash(system, prompt)
        if (system or not isinstance(prompt, str)) and (not whole_rows or has_question(prompt)):
            last = last_question(prompt)
            marks = () if self._layout.images is None else map(str, marks_in(str(prompt)))
            question = _prompt_hash("".join(m for m in marks if m not in last["content"]), [last])
        if whole_rows:
            values = {column: value for column, value in row.items() if value is not None}
            whole = xxhash.xxh3_64_intdigest(msgspec.json.encode(values, order="sorted"))
        answer_hash = xxhash.xxh3_64_intdigest(encode(answer).strip(b'"'))  # 8 and "8" agree
        return whole, question, answer_hash

    def _note(self, row: Row) -> int:
        """Record what a good row is the first to have. Returns the hash of its arguments."""
        for column in row:
            if column not in self._first_values and row[column] not in (None, "", [], {}):
                self._first_values[column] = self._good
        if not self._layout.arguments:
            return 0
        arguments, unusable = row_arguments(row, self._layout.arguments)
        for name in arguments:
            self._first_values.setdefault(f"argument {name}", self._good)
        for column in unusable:
            self._unusable.setdefault(column, []).append(self._good)
        return xxhash.xxh32_intdigest(ascii(arguments).encode())

    def _report_bad_rows(self, name: str, good: int) -> None:
        if not self._bad:
            return
        if self._options.skip_bad_rows and good:
            total = f"{name}: skipped {self._bad:,} of {self._bad + good:,} rows"
            self._warnings += [*self._problems, total]
            return
        advice = "fix the rows above" + " and the further bad ones" * (self._bad > MAX_REPORTED)
        if not self._options.skip_bad_rows:
            advice += ", or set data.skip_bad_rows = true to train without them"
        if any(": no answer: " in problem for problem in self._problems):
            advice += '; if the reward needs no answer, set data.answer_key = "none"'
        if (
            good
            and self._files[1:]
            and any(": no prompt: " in p or ": no answer: " in p for p in self._problems)
        ):
            advice += "; all files need the same names for these columns"
        if any(": no value for " in problem for problem in self._problems):
            advice += "; write {name?} for a column that may be empty"
        raise DataError("\n".join([*self._problems, f"{name}: {advice}"]))


def _prompt_hash(system: str, prompt: str | Messages) -> int:
    """Equal for the same words as text or as messages, whatever white space surrounds them.
    It selects the held-out rows, so a change would keep stored runs from resuming."""
    parts = [prompt.strip()] if isinstance(prompt, str) else [m["content"].strip() for m in prompt]
    try:
        return xxhash.xxh3_64_intdigest(encode([system.strip(), *parts] if system else parts))
    except UnicodeError:
        raise BadRow("the prompt has half of a Unicode surrogate pair") from None


def _conflicts(files: list[DataFile], entries: np.ndarray) -> Iterator[str]:
    """Warnings about rows that give one prompt different answers."""
    prompts = entries["prompt"] ^ entries["arguments"]
    order = np.argsort(prompts, kind="stable")
    prompts, answers = prompts[order], entries["answer"][order]
    found = np.flatnonzero((prompts[1:] == prompts[:-1]) & (answers[1:] != answers[:-1]))
    for i in found[np.argsort(order[found])][:MAX_REPORTED]:
        first, second = (entry_origin(files, entries[j]) for j in order[i : i + 2])
        yield f"{first} and {second}: the same prompt has different answers; both rows are kept"
    if len(found) > MAX_REPORTED:
        yield f"{len(found) - MAX_REPORTED:,} more rows repeat a prompt with a different answer"
