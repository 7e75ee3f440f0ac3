"""Where a job's values come from."""

from __future__ import annotations

import enum
import re


class Source(enum.Enum):
    """The kinds of origin. Each value is the text that users read, with `{}` for the detail."""

    DEFAULT = "default"
    DATA_DEFAULT = "default with data.path"
    MODEL_DEFAULT = "default with a pretrained model"
    ENVIRONMENT_DEFAULT = "default with an environment"
    REGISTRY = "registry {}"
    COMMAND_LINE = "command line"

    AUTOMATIC = "automatic: {}"
    """Follows from other keys, and is derived again whenever they change."""

    CHOSEN = "chosen at the start: {}"
    """Decided once for the whole job."""

    KEPT = "kept from the run's start"
    """The run began with it. Each of its jobs gets it, unless the user sets the key."""

    PLANNED = "chosen by job.layout"
    CHAOS = "chaos: {}"

    FILE = "{}"
    """Last, because any text matches it."""


_CONDITIONAL = (Source.DATA_DEFAULT, Source.MODEL_DEFAULT, Source.ENVIRONMENT_DEFAULT)
_LOWERED = ", lowered so that the layout can split the batch, from "
_RAISED = ", raised to the largest of data.sets, from "
_PATTERNS = {
    source: re.compile(
        re.escape(source.value).replace(r"\{\}", "(?P<detail>.*?)")
        + rf"(?:{_LOWERED}(?P<lowered_from>\d+))?"
        + rf"(?:{_RAISED}(?P<raised_from>\d+))?",
        re.DOTALL,
    )
    for source in Source
}


class Origin(str):
    """The origin of one value. As a string it is the text that is printed and stored. Code reads
    its attributes instead."""

    source: Source
    detail: str
    """`FILE`, `MODULE:FUNCTION`, or the reason for a derived value."""

    lowered_from: int | None
    """The value that `source` gave, if it was lowered so that the batch can be split."""

    raised_from: int | None
    """The token limit that `source` gave, if a training set has a larger one. The job is planned
    for the largest, but this one holds for the sets without their own."""

    def __new__(
        cls,
        source: Source,
        detail: str = "",
        lowered_from: int | None = None,
        raised_from: int | None = None,
    ) -> Origin:
        lowered = "" if lowered_from is None else f"{_LOWERED}{lowered_from}"
        raised = "" if raised_from is None else f"{_RAISED}{raised_from}"
        self = super().__new__(cls, source.value.format(detail) + lowered + raised)
        self.source, self.detail = source, detail
        self.lowered_from, self.raised_from = lowered_from, raised_from
        return self

    def __reduce__(self) -> tuple[type[Origin], tuple[Source, str, int | None, int | None]]:
        return Origin, (self.source, self.detail, self.lowered_from, self.raised_from)

    @classmethod
    def parse(cls, text: str) -> Origin:
        """The origin that `config.resolved.json` stores as `text`."""
        source, parts = next(
            (source, match.groupdict())
            for source, pattern in _PATTERNS.items()
            if (match := pattern.fullmatch(text))
        )
        numbers = (parts["lowered_from"], parts["raised_from"])
        lowered_from, raised_from = (int(each) if each else None for each in numbers)
        return cls(source, parts.get("detail", ""), lowered_from, raised_from)

    @property
    def is_default(self) -> bool:
        """Whether the value is the key's own default."""
        return self.source is Source.DEFAULT and self.lowered_from is None

    @property
    def is_conditional_default(self) -> bool:
        return self.source in _CONDITIONAL

    @property
    def is_users(self) -> bool:
        """Whether the user has written the value, in a file, a command or a registry function."""
        return self.source in (Source.FILE, Source.COMMAND_LINE, Source.REGISTRY)


DEFAULT = Origin(Source.DEFAULT)
