"""The file of one evaluation: a JSON object with its figures and a list of `answers`.

The answers can take gigabytes, and one call of a JSON parser holds the GIL until it ends. Readers
therefore split the file at its indentation, which is part of its format. A file that was
formatted differently is parsed whole.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import Any, BinaryIO

SERIES_FILE = "eval_series.json"
"""In the run folder. It has the digest of each series (rollout/evaluation/series.py)."""

_START, _END = b' "answers": [\n', b"\n ]"
_TAIL_BYTES = 4096


def encode(record: dict[str, Any]) -> bytes:
    """Lets other threads run."""
    encoder = json.JSONEncoder(indent=1, allow_nan=False, ensure_ascii=False)
    pieces, piece = [], bytearray()
    for text in encoder.iterencode(record):
        piece += text.encode(errors="replace")
        if len(piece) > 1 << 20:
            pieces.append(bytes(piece))
            piece.clear()
    return b"".join([*pieces, bytes(piece), b"\n"])  # a long join of bytes releases the GIL


def figures(file: BinaryIO) -> dict[str, Any]:
    """Everything but the answers, which are not read. Raises ValueError."""
    text = _head(file)
    size = os.fstat(file.fileno()).st_size
    if size > len(text):
        file.seek(max(len(text), size - _TAIL_BYTES))
        text += _START + _END + file.read().partition(_END)[2]
    record = json.loads(text)
    if not isinstance(record, dict) or record.pop("answers", None) is None:
        raise ValueError("the file holds no evaluation")
    return record


def of_policy(path: Path, history_id: str) -> dict[str, Any]:
    """The figures in `path` if they are those of the policy with this history id, or else none."""
    try:
        with open(path, "rb") as file:
            record = figures(file)
    except (OSError, ValueError):
        return {}
    return record if str(record.get("history")).endswith(f":{history_id}") else {}


def metrics(record: dict[str, Any]) -> dict[str, Any]:
    """The figures under their names in `metrics.jsonl`."""
    parts = {f"eval/sets/{name}": each for name, each in record.get("sets", {}).items()}
    return {
        f"{prefix}/{key}": int(value) if isinstance(value, bool) else value
        for prefix, part in {"eval": record, **parts}.items()
        for key, value in part.items()
        if key not in ("history", "sets", "error")
    }


def answers(file: BinaryIO) -> Iterator[dict[str, Any]]:
    """Of a file that has `figures`. Raises ValueError."""
    text = _head(file)
    if len(text) == file.tell():
        yield from json.loads(text)["answers"]
    lines = []
    for line in file:
        lines.append(line)
        if line.startswith(b"  }"):
            yield json.loads(b"".join(lines).rstrip(b",\n"))
            lines = []


def _head(file: BinaryIO) -> bytes:
    file.seek(0)
    return b"".join(takewhile(lambda line: line != _START, file))
