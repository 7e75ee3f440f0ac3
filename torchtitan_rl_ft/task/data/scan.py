"""One pass over the data: check every row, store the good ones and index them."""

from __future__ import annotations

import functools
import math
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import IO, Any

import msgspec
import numpy as np
import xxhash

from torchtitan_rl_ft.base.limits import MAX_COLUMNS
from torchtitan_rl_ft.models.images.marks import marks_in
from torchtitan_rl_ft.task.data.code_tests import check_tests
from torchtitan_rl_ft.task.data.columns import Row, fold
from torchtitan_rl_ft.task.data.extremes import Extremes
from torchtitan_rl_ft.task.data.formats import read_records
from torchtitan_rl_ft.task.data.image_checks import ImageChecks
from torchtitan_rl_ft.task.data.image_columns import ImageColumns, ImagePaths
from torchtitan_rl_ft.task.data.image_files import ImageFiles, PackSummary
from torchtitan_rl_ft.task.data.known_inputs import LackingInputs
from torchtitan_rl_ft.task.data.layout import Layout, is_sure_answer
from torchtitan_rl_ft.task.data.layout_finder import SAMPLE_ROWS, LayoutFinder
from torchtitan_rl_ft.task.data.messages import Messages, has_question, last_question
from torchtitan_rl_ft.task.data.records import (
    BadRow,
    DataError,
    DataFile,
    ImageRule,
    ReadOptions,
    Record,
    origin,
)
from torchtitan_rl_ft.task.data.seen_images import require_seen_images
from torchtitan_rl_ft.task.data.template_arguments import row_arguments
from torchtitan_rl_ft.task.data.values import decode, encode

SAMPLE_BYTES = 256 << 20
MAX_REPORTED = 10
NOTED_FILES = 50
INDEX = np.dtype(
    [(name, "<u8") for name in ("start", "size", "prompt", "question", "answer", "number")]
    + [("arguments", "<u4"), ("file", "<u4"), ("is_line", "?")]
)
"""Per row: where its JSON is stored, its origin, and hashes of its prompt, last user message,
answer and arguments for the chat template. With `whole_rows`, "prompt" is the hash of the row."""

PROMPTS = np.dtype("<u8")
"""With `whole_rows`, the hashes of the prompts alone precede the index; see `has_prompts`."""

NEXT_PART = b"\n"
"""Separates a row's JSON, its type tags (task/plugins/typed_json.py) and the paths of its images.
Empty parts at the end are left out. The fingerprint does not cover the paths, so that data can
move."""

NO_ANSWER_HASH = xxhash.xxh3_64_intdigest(encode(None))
_LACKING = "lacking "
_ENTRY = struct.Struct("<6Q2I?")


@dataclass(frozen=True)
class Part:
    """The rows from `start` up to the next part."""

    start: int
    layout: Layout


@dataclass(frozen=True)
class DataSummary:
    rows: int
    parts: list[Part]
    columns: list[str]
    fingerprint: str
    """Hash of the rows' values, independent of file names, times and compression."""

    warnings: list[str]
    notable: list[int]
    """The rows whose prompt first lacks a known input, and then those in which a column or an
    argument of the chat template first has a value. Each counts for each layout, and for each of
    the first NOTED_FILES files."""

    pack: PackSummary | None = None
    images: ImageRule = field(default=ImageRule.AUTO, compare=False)
    extremes: list[int] = field(default_factory=list, compare=False)
    """The rows that a limit or a chat template is most likely to refuse."""

    has_prompts: bool | None = field(default=None, compare=False)
    """True if PROMPTS are stored, which requires that every row has a question."""


def scan(
    name: str, files: list[DataFile], options: ReadOptions, out: IO[bytes], pack: IO[bytes] | None
) -> DataSummary:
    """Write the rows and then their INDEX to `out`, and their images to `pack`. Raises DataError,
    PackNeeded."""
    checks = ImageChecks(math.inf if options.skip_bad_rows else MAX_REPORTED)

    def from_the_start() -> DataSummary:
        for file in filter(None, (out, pack)):
            file.seek(0)
            file.truncate()
        return _scan_all(name, files, options, out, ImageFiles(pack, checks))

    return checks.settled(from_the_start)


def _scan_all(
    name: str, files: list[DataFile], options: ReadOptions, out: IO[bytes], image_files: ImageFiles
) -> DataSummary:
    images = ImageColumns(image_files, options)
    kind = options.policy.layout_finder or LayoutFinder
    source, parts = _Source(files, options, images), kind.parts(len(files))
    scans: list[_Scan] = []
    digest, is_readable = xxhash.xxh3_128(), False
    for positions in parts:
        images.in_messages = False
        sample = source.first_rows(positions)
        is_readable |= bool(sample)
        finder = kind(files[positions[0]].name if parts[1:] else name, sample, options, images)
        scans.append(last := _settled_scan(source, positions, finder, out, digest))
        digest = last.digest
        if not options.skip_bad_rows and sum(each.bad for each in scans) > MAX_REPORTED:
            break
    if not is_readable:
        raise DataError("\n".join(_problems(scans)) or f"{name} is empty: it has no rows")
    if not options.whole_rows:
        _require_answers_in_all([each for each in scans if each.good])
    warnings = [warning for each in scans for warning in each.warnings]
    warnings += _bad_row_report(name, scans, options)
    index = b"".join(each.index for each in scans)
    has_prompts = options.whole_rows and all(each.has_questions for each in scans)
    if has_prompts:
        out.write(b"".join(each.prompts for each in scans))
    out.write(index)
    entries = np.frombuffer(index, INDEX)
    warnings += _conflicts(files, entries)
    warnings += [f"{name}: {warning}" for warning in sorted(images.warnings)]
    layouts, notable = _joined([each for each in scans if each.good])
    columns, packed, rule = list(source.columns), image_files.finish(), options.images.rule
    extremes = Extremes.rows_of((each.extremes, each.good) for each in scans)
    return DataSummary(
        len(entries),
        layouts,
        columns,
        digest.hexdigest(),
        warnings,
        notable,
        packed,
        rule,
        extremes,
        has_prompts or None,
    )


class _Source:
    """What the scans of all files share."""

    def __init__(self, files: list[DataFile], options: ReadOptions, images: ImageColumns) -> None:
        self.files, self.options, self.images = files, options, images
        self.spellings: dict[str, str] = {}
        self.columns: dict[str, None] = {}

    def first_rows(self, positions: range) -> list[Row]:
        """The first readable rows of these files."""
        sample: list[Row] = []
        bad = size = 0
        for file in map(self.files.__getitem__, positions):
            for record in _records(file, self.options, [], self.spellings):
                try:
                    sample.append(decode(data := self.images.stored(file, record)[0]))
                    size += len(data)
                except BadRow:
                    bad += 1
                gives_up = bad > MAX_REPORTED and not self.options.skip_bad_rows
                if gives_up or len(sample) == SAMPLE_ROWS or size > SAMPLE_BYTES:
                    return sample
        return sample


def _settled_scan(
    source: _Source, positions: range, finder: LayoutFinder, out: IO[bytes], digest: xxhash.xxh3_128
) -> _Scan:
    """Scan the files at `positions`, and again if a late column changes their layout."""
    start, columns = out.tell(), dict(source.columns)
    layout = finder.first() if finder.sample else Layout("")
    while True:
        found = _Scan(source, finder.name, layout, digest.copy())
        found.run(positions, finder, out)
        # This error also explains the rows whose placeholders got no image.
        require_seen_images(finder.name, finder.with_images(layout), source.images, finder.sample)
        if not finder.sample or (revised := finder.revised(layout)) == layout:
            found.warnings += finder.warnings(layout)
            return found
        layout, source.columns = revised, dict(columns)
        out.seek(start)
        out.truncate()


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
    """One pass over the files that share a layout."""

    def __init__(self, source: _Source, name: str, layout: Layout, digest: xxhash.xxh3_128) -> None:
        self._source, self._options = source, source.options
        self.name, self.layout, self.digest = name, layout, digest
        self.index, self.prompts = bytearray(), bytearray()
        self.has_questions = True
        self.warnings: list[str] = []
        self.problems: list[str] = []
        self.good = self.bad = 0
        self.columns: set[str] = set()
        self.first_values: dict[str, int] = {}
        self.extremes = Extremes()
        self._lacking = LackingInputs(layout, source.options.ignore_columns)

    def run(self, positions: range, finder: LayoutFinder, out: IO[bytes]) -> None:
        start = out.tell()
        for data, paths, (prompt, *fields) in self._good_rows(positions, finder):
            self.digest.update(data)
            if paths:
                data += NEXT_PART * (2 - data.count(NEXT_PART)) + encode(paths)
            self.index += _ENTRY.pack(start, len(data), *fields)
            if prompt is None:
                self.has_questions = False
            else:
                self.prompts += prompt.to_bytes(PROMPTS.itemsize, "little")
            start += out.write(data)
            self.good += 1

    def _good_rows(
        self, positions: range, finder: LayoutFinder
    ) -> Iterator[tuple[bytes, ImagePaths, tuple[Any, ...]]]:
        source = self._source
        for position in positions:
            file, number = source.files[position], 0
            for record in _records(file, self._options, self.warnings, source.spellings):
                number, _, unit, _ = record
                try:
                    data, types, paths = source.images.stored(file, record)
                    row = decode(data)
                    self.layout = finder.see(row, self.layout)
                    hashes = self._check(row)
                    if types:
                        data += NEXT_PART + encode(types)
                    yield data, paths, (*hashes, number, self._note(row), position, unit == "line")
                except BadRow as e:
                    self.bad += 1
                    if self.bad <= MAX_REPORTED:
                        self.problems.append(f"{origin(file, unit, number)}: {e}")
                    elif not self._options.skip_bad_rows:
                        return
            if not number:
                self.warnings.append(f"{file.name} is empty: it has no rows")

    def _check(self, row: Row) -> tuple[int | None, int, int, int]:
        """The row's entry of PROMPTS, or None if it has none, and the hashes in its INDEX. Raises
        BadRow."""
        prompt, answer = self.layout.extract(row)
        if self._options.with_tests:
            check_tests(row)
        if not row.keys() <= self.columns:
            if len(self._source.columns.keys() | row.keys()) > MAX_COLUMNS:
                raise BadRow(f"the data has more than {MAX_COLUMNS:,} different columns")
            self._source.columns.update(dict.fromkeys(row))
            self.columns.update(row)
        system, whole_rows = self.layout.system_prompt(row), self._options.whole_rows
        whole = question = prompt_hash(system, prompt)
        if (system or not isinstance(prompt, str)) and (not whole_rows or has_question(prompt)):
            last = last_question(prompt)
            marks = () if self.layout.images is None else map(str, marks_in(str(prompt)))
            question = prompt_hash("".join(m for m in marks if m not in last["content"]), [last])
        alone = whole if whole_rows and has_question(prompt) else None
        if whole_rows:
            values = {column: value for column, value in row.items() if value is not None}
            whole = xxhash.xxh3_64_intdigest(msgspec.json.encode(values, order="sorted"))
        answer_hash = xxhash.xxh3_64_intdigest(encode(answer).strip(b'"'))  # 8 and "8" agree
        arguments = [row[column] for column in self.layout.arguments.values() if row.get(column)]
        self.extremes.add(self.good, system, prompt, arguments)
        for path in self._lacking.new_in(row, prompt, answer):
            self.first_values[_LACKING + path] = self.good
        return alone, whole, question, answer_hash

    def _note(self, row: Row) -> int:
        """Record what a good row is the first to have. Returns the hash of its arguments."""
        for column in row:
            if column not in self.first_values and row[column] not in (None, "", [], {}):
                self.first_values[column] = self.good
        if not self.layout.arguments:
            return 0
        arguments, unusable = row_arguments(row, self.layout.arguments)
        for name in arguments:
            self.first_values.setdefault(f"argument {name}", self.good)
        for column in unusable:
            self.first_values.setdefault(f"unusable {column}", self.good)
        return xxhash.xxh32_intdigest(ascii(arguments).encode())


def _joined(scans: list[_Scan]) -> tuple[list[Part], list[int]]:
    """The parts of the data, and its notable rows."""
    parts: list[Part] = []
    notable: dict[tuple[int | str, str], int] = {}
    start = 0
    for number, each in enumerate(scans):
        if not parts or parts[-1].layout != each.layout:
            parts.append(Part(start, each.layout))
        owner = number if number < NOTED_FILES else repr(each.layout)
        for what, row in {"": 0, **each.first_values}.items():
            notable.setdefault((owner, what), start + row)
        start += each.good
    lacking = [row for (_, what), row in notable.items() if what.startswith(_LACKING)]
    return parts, list(dict.fromkeys([*lacking, *sorted(notable.values())]))


def _require_answers_in_all(scans: list[_Scan]) -> None:
    """Raises DataError if a file lacks the answers that another one has."""
    answered = {each.layout.answer: each for each in scans if each.layout.has_answer}
    for column, other in answered.items():
        for each in scans:
            is_empty = column in each.columns and not is_sure_answer(each.layout.answer)
            if not each.layout.has_answer or (is_empty and is_sure_answer(column)):
                where = f"in '{column}'" if column else "in its last assistant turns"
                raise DataError(
                    f"{each.name} has no answers, but {other.name} has them {where}; add or rename "
                    'that column, or if the reward needs no answer, set data.answer_key = "none". '
                    "To give each file its own reward, list them in [[data.sets]] "
                    "(docs/reference/mixtures.md)"
                )


def _problems(scans: list[_Scan]) -> list[str]:
    return [problem for each in scans for problem in each.problems][:MAX_REPORTED]


def _bad_row_report(name: str, scans: list[_Scan], options: ReadOptions) -> list[str]:
    """Warnings about skipped rows. Raises DataError if they must not be skipped."""
    good, bad = sum(each.good for each in scans), sum(each.bad for each in scans)
    problems = _problems(scans)
    if not problems:
        return []
    if options.skip_bad_rows and good:
        return [*problems, f"{name}: skipped {bad:,} of {bad + good:,} rows"]
    advice = "fix the rows above" + " and the further bad ones" * (bad > MAX_REPORTED)
    if not options.skip_bad_rows:
        advice += ", or set data.skip_bad_rows = true to train without them"
    if any(": no answer: " in problem for problem in problems):
        advice += '; data.answer_key names the column, or is "none" if the reward needs no answer'
    if any(": no value for " in problem for problem in problems):
        advice += "; write {name?} for a column that may be empty"
    raise DataError("\n".join([*problems, f"{name}: {advice}"]))


def prompt_hash(system: str, prompt: str | Messages) -> int:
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
