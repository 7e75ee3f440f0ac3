"""`transcripts.jsonl`: one line for each episode of a finished prompt group."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Sequence
from typing import Any

from msgspec.structs import asdict

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.events.json_text import text_of
from torchtitan_rl_ft.base.events.log import EventSink, warn
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.rollout.episode import Episode
from torchtitan_rl_ft.task.plugins.protocols import Prompt


class TranscriptLog:
    def __init__(self, folder: RunFolder, limit_mb: float, events: EventSink) -> None:
        """A file that has reached `limit_mb` becomes the older one. 0 keeps all."""
        self._folder, self._limit_bytes, self._events = folder, limit_mb * 2**20, events
        self._queue = asyncio.Lock()  # or many groups would take all threads
        self._writing = threading.Lock()  # a cancelled caller's thread goes on
        self._once = Once()

    async def add(
        self, group_id: int, prompt: Prompt, episodes: Sequence[Episode], dropped: str | None = None
    ) -> None:
        """An error that does not pause the job is only a warning."""
        lines = [
            {
                "wall_s": round(time.time(), 3),
                "group": group_id,
                "sample": episode.index,
                "origin": prompt.origin or f"number {prompt.index}",
                "epoch": prompt.epoch,
                "min_version": min(sequence.sample.min_version for sequence in episode.sequences)
                or None,
                "max_version": max(sequence.sample.max_version for sequence in episode.sequences)
                or None,
                "reward": episode.reward,
                "dropped": dropped,
                **asdict(episode.transcript),
            }
            for episode in episodes
            if episode.transcript
        ]
        if not lines:
            return
        try:
            async with self._queue:
                await asyncio.to_thread(self._append, lines)
        except OSError as e:
            if self._once.first():
                warn(self._events, f"cannot write {self._folder.transcripts}: {e.strerror}")

    def _append(self, lines: Sequence[dict[str, Any]]) -> None:
        path = self._folder.transcripts
        end: int | None = None  # another attempt replaces the lines of a failed one

        def append() -> None:
            nonlocal end
            if end is None and path.exists() and 0 < self._limit_bytes <= path.stat().st_size:
                path.replace(self._folder.older_transcripts)
            with open(path, "a+b") as f:
                end = _end_of_last_line(f.fileno(), f.tell() if end is None else min(end, f.tell()))
                f.truncate(end)
                f.writelines(text_of(line, compact=True).encode() + b"\n" for line in lines)

        with self._writing:
            patiently(path, append)


def _end_of_last_line(fd: int, end: int) -> int:
    """A killed writer or a full disk can leave a part of a line after it."""
    while end:
        start = max(0, end - 4096)
        newline = os.pread(fd, end - start, start).rfind(b"\n")
        if newline >= 0:
            return start + newline + 1
        end = start
    return 0
