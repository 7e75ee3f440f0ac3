"""The limits on what a job reads. docs/reference/limits.md has the same table.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

MIB = 1 << 20

MAX_DEPTH = 100
"""Python's libraries take a few of its 1,000 stack frames for each level."""

MAX_CALL_DEPTH = 64
"""Lower, because the arguments of a tool call become a part of a list of messages."""

MAX_ROW_BYTES = 128 * MIB
"""The default of `data.max_row_bytes`."""

MAX_COLUMNS = 10_000
MAX_EMPTY_LINES = 2_000_000
"""A spreadsheet may save all of its 1,048,576 rows."""

MAX_IMAGE_BYTES = 64 * MIB
MAX_PIXELS = 80_000_000
MAX_EMBEDDED_CHARS = 128 * MIB
"""For all images within one row of a text file."""

MAX_EXPANSION = 1000
ALWAYS_EXPANDED_BYTES = 1024 * MIB
MAX_OBJECT_EXPANSION = 100
"""For a JSON object with all rows of its file, which is held in memory."""

MAX_TOML_BYTES = 16 * MIB
MAX_BODY_BYTES = 256 * MIB
MAX_PROMPT_TOKENS = 2_000_000
"""In place of a model's context, if that is unknown."""

MAX_HEADER_BYTES = 64 * 1024
MAX_OPEN_REQUESTS = 1024
MAX_SILENCE_S = 60
"""These three are for the endpoint of an episode."""

MAX_JOIN_REQUEST_BYTES = 1 * MIB
MAX_JOINED_ENGINES = 1024

MAX_ANSWER_BYTES = 64 * MIB
MAX_METRICS = 1000
MAX_METRIC_CHARS = 250

TOO_DEEP = f"nested too deeply: the limit is {MAX_DEPTH} levels"
BODY_TOO_LARGE = f"the request is larger than the limit of {MAX_BODY_BYTES // MIB} MiB"
_FLAT = frozenset((str, int, float, bool, bytes, type(None)))


def is_too_deep(value: Any, levels: int = MAX_DEPTH) -> bool:
    """Whether `value` has more levels of collections, as one that contains itself has."""
    if type(value) is dict or isinstance(value, Mapping):
        value = value.values()
    elif not isinstance(value, list | tuple | set | frozenset):
        return False
    if not levels:
        return True
    if _FLAT.issuperset(map(type, value)):
        return False
    return any(is_too_deep(item, levels - 1) for item in value if type(item) not in _FLAT)


def max_expanded_bytes(file_bytes: int) -> int:
    return max(ALWAYS_EXPANDED_BYTES, MAX_EXPANSION * file_bytes)
