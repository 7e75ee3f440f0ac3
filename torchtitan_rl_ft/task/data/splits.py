"""Train, validation and test splits of a folder or a hub data set."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

from torchtitan_rl_ft.task.data.records import DataError

_ALIASES = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "val", "dev"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}


class SplitChoice(NamedTuple):
    name: str = ""
    """The split that the user asked for, if any."""

    evaluation: bool = False

    @property
    def key(self) -> str:
        return "data.eval_split" if self.evaluation else "data.split"

    def choose(self, data: str, available: list[str]) -> str:
        """One of `available`, where "" stands for files of no split. Raises DataError."""
        wanted = ("validation", "test") if self.evaluation else ("train", "")
        if self.name:
            wanted = (self.name, _ALIASES.get(self.name))
        elif len(available) == 1:
            return available[0]
        for split in wanted:
            if split is not None and split in available:
                return split
        key, names = self.key, ", ".join(sorted(filter(None, available)))
        advice = f"set {key} to one of: {names}" if names else f"leave {key} unset"
        raise DataError(f"{data} has no split '{wanted[0]}'; {advice}")


def split_of(relative: Path, asked: str) -> str:
    """The split that a word of the file's name, or else of a folder's name, puts it in."""
    for part in reversed(relative.parts):
        if asked and re.search(rf"(?<![A-Za-z]){re.escape(asked)}(?![A-Za-z])", part):
            return asked
        splits = [_ALIASES[w] for w in re.findall("[a-z]+", part.lower()) if w in _ALIASES]
        if splits:
            return splits[-1]
    return ""
