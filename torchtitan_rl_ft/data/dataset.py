"""Random access to the checked rows of a file, folder, glob or hub data set."""

from __future__ import annotations

from typing import Any, NamedTuple

from torchtitan_rl_ft.data.locate import Located
from torchtitan_rl_ft.data.messages import Messages
from torchtitan_rl_ft.data.records import ReadOptions
from torchtitan_rl_ft.data.scan import entry_origin
from torchtitan_rl_ft.data.store import open_store
from torchtitan_rl_ft.data.values import decode


class Example(NamedTuple):
    prompt: str | Messages
    answer: Any
    system_prompt: str
    columns: dict[str, Any]
    """Every column of the data set; None where this row lacks one."""

    origin: str


class Dataset:
    """Rows in file order."""

    def __init__(self, located: Located, options: ReadOptions) -> None:
        """Raises DataError."""
        self.name, self._files = located.name, located.files
        self._data, self._entries, summary = open_store(self.name, self._files, options)
        self.layout, self.columns = summary.layout, summary.columns
        self.fingerprint, self.commit = summary.fingerprint, located.commit
        self.warnings = [*located.warnings, *summary.warnings]
        self.prompt_hashes = self._entries["prompt"]

    def __len__(self) -> int:
        return len(self._entries)

    def __getitem__(self, index: int) -> Example:
        entry = self._entries[index]
        row = decode(self._data[entry["start"] : entry["start"] + entry["size"]])
        prompt, answer = self.layout.extract(row)
        columns = dict.fromkeys(self.columns) | row
        system = self.layout.system_prompt(row)
        return Example(prompt, answer, system, columns, entry_origin(self._files, entry))
