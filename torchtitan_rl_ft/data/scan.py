"""One pass over the data: check every row, store the good ones and index them."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import IO, Any

import numpy as np
import xxhash

from torchtitan_rl_ft.data.formats import read_records
from torchtitan_rl_ft.data.layout import Layout, Row, detect_layout, unused_context
from torchtitan_rl_ft.data.messages import Messages
from torchtitan_rl_ft.data.records import BadRow, DataError, DataFile, ReadOptions, origin
from torchtitan_rl_ft.data.values import decode, encode, row_json

SAMPLE_ROWS = 200
MAX_REPORTED = 10
MAX_COLUMNS = 10_000
INDEX = np.dtype(
    [(name, "<u8") for name in ("start", "size", "prompt", "answer", "number", "file", "is_line")]
)
"""Per row: where its JSON is stored, hashes of its prompt and answer, and its origin."""

_ENTRY = struct.Struct("<7Q")


@dataclass(frozen=True)
class Summary:
    rows: int
    layout: Layout
    columns: list[str]
    fingerprint: str
    """Hash of the rows' values, independent of file names, times and compression."""

    warnings: list[str]


def scan(name: str, files: list[DataFile], options: ReadOptions, out: IO[bytes]) -> Summary:
    """Write the rows and then their INDEX to `out`. Raises DataError."""
    sample = _first_rows(name, files, options)
    layout = detect_layout(name, sample, options)
    summary = _Scan(files, options, layout, sample).run(name, out)
    if (final := detect_layout(name, sample, options)) != layout:  # a column appeared late
        final = replace(final, prompt=layout.prompt, answer=layout.answer or final.answer)
        out.seek(0)
        out.truncate()
        summary = _Scan(files, options, final, sample).run(name, out)
    return summary


def _first_rows(name: str, files: list[DataFile], options: ReadOptions) -> list[Row]:
    """The first readable rows. Raises DataError if there are none."""
    sample: list[Row] = []
    problems: list[str] = []
    for file, record in ((f, r) for f in files for r in read_records(f, options, [])):
        try:
            sample.append(decode(row_json(record.row, options)))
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


def entry_origin(files: list[DataFile], entry: Any) -> str:
    return origin(files[entry["file"]], "line" if entry["is_line"] else "row", entry["number"])


class _Scan:
    def __init__(
        self, files: list[DataFile], options: ReadOptions, layout: Layout, sample: list[Row]
    ) -> None:
        """Rows that introduce a column are appended to `sample`."""
        self._files, self._options, self._layout, self._sample = files, options, layout, sample
        self._columns: dict[str, None] = {}
        self._warnings: list[str] = []
        self._problems: list[str] = []
        self._bad = 0

    def run(self, name: str, out: IO[bytes]) -> Summary:
        index, digest, start = bytearray(), xxhash.xxh3_128(), 0
        for data, fields in self._good_rows():
            index += _ENTRY.pack(start, len(data), *fields)
            start += out.write(data)
            digest.update(data)
        out.write(index)
        entries = np.frombuffer(index, INDEX)
        self._report_bad_rows(name, len(entries))
        self._warnings += _conflicts(self._files, entries)
        if not self._options.prompt_key:
            self._warnings += [
                f"{name}: the model sees '{self._layout.prompt}' but not '{column}'; merge the "
                "columns if it needs both, or set data.prompt_key to confirm"
                for column in unused_context(self._columns, self._layout)
            ]
        columns = list(self._columns)
        return Summary(len(entries), self._layout, columns, digest.hexdigest(), self._warnings)

    def _good_rows(self) -> Iterator[tuple[bytes, tuple[int, ...]]]:
        for position, file in enumerate(self._files):
            number = 0
            for number, stored, unit in read_records(file, self._options, self._warnings):
                try:
                    data = row_json(stored, self._options)
                    yield data, (*self._check(decode(data)), number, position, unit == "line")
                except BadRow as e:
                    self._bad += 1
                    if self._bad <= MAX_REPORTED:
                        self._problems.append(f"{origin(file, unit, number)}: {e}")
                    elif not self._options.skip_bad_rows:
                        return
            if not number:
                self._warnings.append(f"{file.name} is empty: it has no rows")

    def _check(self, row: Row) -> tuple[int, int]:
        """Hashes of the prompt and the answer. Raises BadRow."""
        prompt, answer = self._layout.extract(row)
        if not row.keys() <= self._columns.keys():
            if len(self._columns.keys() | row.keys()) > MAX_COLUMNS:
                raise BadRow(f"the data has more than {MAX_COLUMNS:,} different columns")
            self._columns.update(dict.fromkeys(row))
            if len(self._sample) < 2 * SAMPLE_ROWS:
                self._sample.append(row)
        return (
            _prompt_hash(self._layout.system_prompt(row), prompt),
            xxhash.xxh3_64_intdigest(encode(answer).strip(b'"')),  # 8 and "8" agree
        )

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
        raise DataError("\n".join([*self._problems, f"{name}: {advice}"]))


def _prompt_hash(system: str, prompt: str | Messages) -> int:
    """Equal for the same words as text or as messages, whatever white space surrounds them."""
    parts = [prompt.strip()] if isinstance(prompt, str) else [m["content"].strip() for m in prompt]
    try:
        return xxhash.xxh3_64_intdigest(encode([system.strip(), *parts] if system else parts))
    except UnicodeError:
        raise BadRow("the prompt has half of a Unicode surrogate pair") from None


def _conflicts(files: list[DataFile], entries: np.ndarray) -> Iterator[str]:
    """Warnings about rows that give one prompt different answers."""
    order = np.argsort(entries["prompt"], kind="stable")
    prompts, answers = entries["prompt"][order], entries["answer"][order]
    found = np.flatnonzero((prompts[1:] == prompts[:-1]) & (answers[1:] != answers[:-1]))
    for i in found[np.argsort(order[found])][:MAX_REPORTED]:
        first, second = (entry_origin(files, entries[j]) for j in order[i : i + 2])
        yield f"{first} and {second}: the same prompt has different answers; both rows are kept"
    if len(found) > MAX_REPORTED:
        yield f"{len(found) - MAX_REPORTED:,} more rows repeat a prompt with a different answer"
