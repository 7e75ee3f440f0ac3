"""Random access to the checked rows of a file, folder, glob or hub data set."""

from __future__ import annotations

import re
from bisect import bisect_right
from dataclasses import asdict
from functools import cached_property
from typing import Any, NamedTuple

import msgspec
import numpy as np
import xxhash

from torchtitan_rl_ft.models.images.marks import MARK
from torchtitan_rl_ft.task.data.formats import is_columnar
from torchtitan_rl_ft.task.data.image_columns import ImagePaths
from torchtitan_rl_ft.task.data.layout import Layout
from torchtitan_rl_ft.task.data.locate import Located
from torchtitan_rl_ft.task.data.messages import Messages
from torchtitan_rl_ft.task.data.scan import NEXT_PART, entry_origin
from torchtitan_rl_ft.task.data.store import RowStore
from torchtitan_rl_ft.task.data.template_arguments import row_arguments, without_padding
from torchtitan_rl_ft.task.data.values import decode
from torchtitan_rl_ft.task.plugins.typed_json import Tag, join, tag_at

INSPECTED_ROWS = 50
MAX_NOTABLE_ROWS = 500

_CELLS = msgspec.json.Decoder(dict[str, msgspec.Raw])


class Example(NamedTuple):
    prompt: str | Messages
    answer: Any
    system_prompt: str
    columns: dict[str, Any]
    """Every column of the data set; None where this row lacks one."""

    origin: str
    arguments: dict[str, Any]
    """For the chat template."""

    types: Tag
    """Of `columns`, which are plain JSON like the other fields."""

    image_paths: ImagePaths
    layout: Layout


class Dataset:
    """Rows in file order."""

    def __init__(self, located: Located, store: RowStore, request: str) -> None:
        """`request` is a hash of the settings that select the rows."""
        self.located, self.store, self.request = located, store, request
        self.name, self._files = located.name, located.files
        self.entries, summary = store.entries, store.summary
        self._parts, self.columns = summary.parts, summary.columns
        self.layouts = list({repr(part.layout): part.layout for part in self._parts}.values())
        """The different layouts of the files, in their order."""

        self.fingerprint, self.commits = summary.fingerprint, located.commits
        self.warnings = [*located.warnings, *summary.warnings]
        self.pack = summary.pack if summary.pack and summary.pack.count else None
        self.image_rule = summary.images
        self._notable = summary.notable[:MAX_NOTABLE_ROWS]

    @cached_property
    def sample(self) -> list[Example]:
        """Rows to inspect: some from all over the data, and one with a value for each column."""
        drawn = np.random.default_rng(0).choice(len(self), min(len(self), INSPECTED_ROWS), False)
        return [self[i] for i in sorted({*self._notable, *drawn.tolist()})]

    def describe(self) -> str:
        """Which columns are the prompt and the answer, with the files if they differ in that."""
        files: dict[str, str] = {}
        for part in self._parts:
            file = self._files[self.entries[part.start]["file"]]
            files.setdefault(part.layout.describe(), file.name)
        if len(files) == 1:
            return next(iter(files))
        return "; ".join(f"{file}: {text}" for text, file in files.items())

    @property
    def rows_key(self) -> object:
        """Equal only for data whose rows give the same examples, apart from their origins."""
        files = xxhash.xxh3_128_digest(self.entries["file"].tobytes())
        columnar = list(map(is_columnar, self._files))
        return self.fingerprint, self.columns, list(map(asdict, self._parts)), files, columnar

    def __len__(self) -> int:
        return len(self.entries)

    def __getitem__(self, index: int) -> Example:
        entry = self.entries[index]
        stored = self.store.data[entry["start"] : entry["start"] + entry["size"]]
        values, tags, paths, *_ = *stored.split(NEXT_PART), b"", b""
        row, types = decode(values), decode(tags) if tags else None
        layout = self._parts[bisect_right(self._parts, index, key=lambda p: p.start) - 1].layout
        prompt, answer = layout.extract(row)
        columns = dict.fromkeys(self.columns) | row
        system = layout.system_prompt(row)
        columnar = is_columnar(self._files[entry["file"]])
        if columnar:
            prompt = without_padding(prompt, columnar)  # the arguments of earlier tool calls
        arguments, _ = row_arguments(row, layout.arguments, columnar)
        origin = entry_origin(self._files, entry)
        image_paths = msgspec.json.decode(paths, type=ImagePaths) if paths else {}
        return Example(
            prompt, answer, system, columns, origin, arguments, types, image_paths, layout
        )

    def cells(self, index: int) -> dict[str, msgspec.Raw]:
        """The columns that the row itself has. Their values, which may be large, stay JSON."""
        start, size, *_ = self.entries[index].item()
        return _CELLS.decode(self.store.data[start : start + size].partition(NEXT_PART)[0])

    def image_sizes(self) -> set[tuple[int, int]]:
        """The widths and heights that occur."""
        marks = re.finditer(MARK.pattern.encode(), self.store.data) if self.pack else ()
        return {(int(mark[2]), int(mark[3])) for mark in marks}

    def typed(self, example: Example) -> tuple[Any, dict[str, Any]]:
        """The answer and the columns, with the types that they had in the user's script."""
        answer, column = example.answer, example.layout.answer
        if column and answer is not None:
            path = [column] if column in example.columns else column.split(".")
            answer = join(answer, tag_at(example.types, path))
        return answer, join(example.columns, example.types)
