"""The evaluations of a run: when one is due, their files, and their part of the metrics."""

from __future__ import annotations

import asyncio
from typing import Any

from torchtitan_rl_ft.base.events import evaluation_file
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.reports.eval_samples import add_thumbnails
from torchtitan_rl_ft.rollout.evaluation.series import stored_figures

CACHED_RECORDS = 8


class EvaluationLog:
    """An evaluation belongs to one step of one history, and to one series (series.py). It survives
    a restart; after a rewind, or in another series, it no longer counts."""

    def __init__(
        self,
        folder: RunFolder,
        journal: Journal,
        interval: int,
        last_step: int,
        series: int = 0,
        first_step: int = 0,
    ) -> None:
        """`interval`: steps between evaluations; 0 schedules none. `first_step`: the last step
        before the run's stage, whose policy is evaluated too."""
        latest = stored_figures(folder.latest_evaluation)
        self.series = series
        self.series_changed = bool(latest) and latest.get("series", 0) != series
        self.floor: float = 0.0 if self.series_changed else latest.get("reward/floor", 0.0)
        """The lowest reward in this series so far, and at most 0."""
        self._folder, self._journal = folder, journal
        self._interval, self._first_step, self._last_step = interval, first_step, last_step
        self._records: dict[int, dict[str, Any]] = {}  # by step, without the answers
        self._newest: dict[tuple[int, int], dict[str, Any] | None] = {}
        self._adding = asyncio.Lock()
        self._unfinished: int | None = None  # the step whose files are being written

    def awaits(self, step: int) -> bool:
        """True if training must not go past `step` before its policy is evaluated. Batches that
        are replayed after a rewind were sealed earlier and do not wait."""
        if not self._interval:
            return False
        due = (step % self._interval == 0 or step == self._first_step) and step == len(
            self._journal.plan
        )
        return (due or step == self._last_step) and self._record(step) is None

    async def add(self, record: dict[str, Any], history_id: str) -> None:
        """Store the evaluation of the policy with this history id. Raises OSError."""
        record = {"history": self._history(history_id), **record}
        async with self._adding:
            self._unfinished, self.floor = record["step"], record["reward/floor"]
            await asyncio.to_thread(self._write, record)
            self._records.pop(record["step"], None)
            self._unfinished, self._newest = None, {}

    def _write(self, record: dict[str, Any]) -> None:
        add_thumbnails(record, self._folder.images)
        data, file = evaluation_file.encode(record), self._folder.evaluation(record["step"])
        stored = stored_figures(file)
        if stored and (other := stored.get("series", 0)) != self.series:
            file.replace(file.with_name(f"series-{other}-{file.name}"))
        for path in (self._folder.latest_evaluation, file):
            write_atomic(path, data)

    def metrics(self, step: int) -> dict[str, Any]:
        """The newest evaluation up to `step`, for that step's line of metrics.jsonl."""
        if not self._interval:
            return {}
        record = self._record(step) or self._newest_scheduled(step - step % self._interval)
        begun = self._record(self._first_step) if self._first_step <= step else None
        if begun and not (record and record["step"] > self._first_step):
            record = begun
        if record is None:
            return {}
        first = self._record(0) or begun or {}
        initial = None if first.get("incomplete") else first.get("reward/mean")
        return {**evaluation_file.metrics(record), "eval/reward/initial": initial}

    def _newest_scheduled(self, step: int) -> dict[str, Any] | None:
        """The search may read every file, so its result is kept."""
        key = (step, self._journal.rewinds)
        if key not in self._newest:
            records = map(self._record, range(step, -1, -self._interval))
            self._newest = {key: next(filter(None, records), None)}
        return self._newest[key]

    def _record(self, step: int) -> dict[str, Any] | None:
        if step > self._journal.tip.step or step == self._unfinished:
            return None
        record = self._stored(step)
        if record is None:
            return None
        current = record.get("history") == self._history(self._journal.history_ids[step])
        return record if current and record["series"] == self.series else None

    def _stored(self, step: int) -> dict[str, Any] | None:
        if step not in self._records:
            record = stored_figures(self._folder.evaluation(step))
            if not record:  # evaluate again
                return None
            if len(self._records) >= CACHED_RECORDS:
                del self._records[next(n for n in self._records if n)]  # every row needs step 0
            self._records[step] = {"series": 0, **record}
        return self._records[step]

    def _history(self, history_id: str) -> str:
        return f"{self._journal.uuid}:{history_id}"
