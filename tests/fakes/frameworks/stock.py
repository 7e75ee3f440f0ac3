"""The task of the agents in this folder. They are written as their frameworks' guides write them,
and handle no error."""

import contextlib
import os
import threading
from pathlib import Path

from pydantic import BaseModel

QUESTION = "How many pens are in stock?"
calls = []


class Stock(BaseModel):
    pieces: int


def count(item: str) -> str:
    """Count the pieces in stock.

    Args:
        item: What to count.
    """
    calls.append(item)
    if len(calls) == 2:
        _hold()
    return {"pens": "7"}[item]


def begin(names, messages):
    """The name of the agent that plays a numbered prompt."""
    calls.clear()
    return names[int(messages[-1]["content"].lstrip("q")) % len(names)]


def score(answer):
    return 1 + len(calls) if "7" in str(answer) else -1


def _hold():
    """After N steps, one worker renames $CALLS/hold-N to held-N-PID, and waits to be killed."""
    if folder := os.environ.get("CALLS"):
        metrics = Path(folder).parent / "run" / "metrics.jsonl"
        steps = metrics.read_text().count("\n") if metrics.exists() else 0
        for n in range(steps + 1):
            with contextlib.suppress(FileNotFoundError):
                Path(folder, f"hold-{n}").rename(Path(folder, f"held-{n}-{os.getpid()}"))
                threading.Event().wait()
