"""Keeps the responses of each committed step as text.

A thread follows the journal, and decodes the batches that were trained. Nothing waits for it, and
after a kill or a failed write it catches up from the journal.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import queue
import threading
import time
from collections.abc import AsyncGenerator, Callable, Iterator

import numpy as np

from torchtitan_rl_ft.concurrency.repeats import Once
from torchtitan_rl_ft.events.log import warn
from torchtitan_rl_ft.journal.errors import JournalStateError
from torchtitan_rl_ft.journal.records import arrays_in_file
from torchtitan_rl_ft.journal.store import PromptGroup
from torchtitan_rl_ft.journal.stored_run import StoredRun
from torchtitan_rl_ft.reports.responses import (
    EXTREMES,
    KeptResponse,
    kept_steps,
    read_responses,
    step_file,
)
from torchtitan_rl_ft.reports.thumbnails import thumbnails
from torchtitan_rl_ft.rollout.batch_text import BatchText
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.group_rollout import ScoredGroup
from torchtitan_rl_ft.rollout.protocols import Prompt
from torchtitan_rl_ft.rollout.response_files import ResponseFiles
from torchtitan_rl_ft.rollout.sealing import group_arrays

logger = logging.getLogger(__name__)

FINISH_S = 30.0
INTERRUPT_S = 2.0
"""How long an ending job waits for the thread. One that will resume can catch up then."""

DIGEST_CHARS = 16
DROPPED_GROUPS = 4
SAMPLES_OF_DROPPED = 4


class ResponseKeeper:
    def __init__(self, context: RolloutContext, total_steps: int) -> None:
        self._context = context
        self._journal = context.journal
        self._total_steps = total_steps
        self._limit_mb = context.config.observability.responses_mb
        if not context.trains and StoredRun(context.run.journal).was_used():
            self._limit_mb = 0  # the responses in this folder belong to its training run
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._tip = 0
        self._dropped_step = 0
        self._dropped_groups = 0
        # Of the thread:
        self._written: int | None = None
        self._dropped: list[KeptResponse] = []
        self._once = Once()
        self.cpu_s = 0.0

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        thread = threading.Thread(target=self._run, name="responses", daemon=True)
        thread.start()
        self._journal.on_change(self._follow)
        self._follow()
        try:
            yield
        finally:
            self._work.put(None)
            ledger = self._context.ledger
            resumes = ledger.outcome is None or ledger.exit_asked
            await asyncio.to_thread(thread.join, INTERRUPT_S if resumes else FINISH_S)

    def add_dropped(self, group_id: int, prompt: Prompt, scored: ScoredGroup, reason: str) -> None:
        """A dropped group reaches no batch. The first few of a step replace those of the last."""
        step = len(self._journal.plan) + 1
        if step != self._dropped_step:
            self._dropped_step = step
            self._dropped_groups = 0
        self._dropped_groups += 1
        if self._limit_mb and self._dropped_groups <= DROPPED_GROUPS:
            self._work.put(lambda: self._write_dropped(step, group_id, prompt, scored, reason))

    def _follow(self) -> None:
        tip = self._journal.tip.step if self._context.trains else len(self._journal.plan)
        if self._limit_mb and tip != self._tip:
            self._tip = tip
            self._work.put(lambda: self._catch_up(tip))

    def _run(self) -> None:
        for work in iter(self._work.get, None):
            try:
                work()
            except Exception as e:
                self._warn(e)
            self.cpu_s = time.thread_time()

    def _warn(self, error: Exception) -> None:
        if self._once.first():
            logger.error("cannot keep responses", exc_info=error)
            cause = f"cannot keep responses in {self._context.run.responses}: {error}"
            warn(self._context.events, f"{cause}; training continues")

    @functools.cached_property
    def _files(self) -> ResponseFiles:
        return ResponseFiles(self._context.run, self._limit_mb, self._total_steps)

    def _catch_up(self, tip: int) -> None:
        if self._written is None:
            steps = reversed(kept_steps(self._context.run))
            self._written = next((n for n in steps if n <= tip and self._is_current(n)), 0)
        self._written = min(self._written, tip)
        for step in range(max(self._written + 1, self._journal.freed_through), tip + 1):
            try:
                self._write_step(step)
            except OSError:  # the next commit tries again
                raise
            except JournalStateError:  # its batch is gone
                pass
            except Exception as e:
                self._warn(e)
            self._written = step

    def _is_current(self, step: int) -> bool:
        """Whether the step's file is whole, and of the batch that the step has now."""
        batch = self._journal.plan.get(step)
        damaged = []
        responses = read_responses(step_file(self._context.run, step), damaged.append)
        digests = {response.batch_digest for response in responses}
        return batch is not None and digests == {batch.digest[:DIGEST_CHARS]} and not damaged

    def _write_step(self, step: int) -> None:
        if (batch := self._journal.plan.get(step)) is None:
            return
        codec = self._context.codec
        digest = batch.digest[:DIGEST_CHARS]
        with open(self._journal.batch_file(batch.batch_id), "rb") as file:
            text = BatchText(
                arrays_in_file(file), self._journal.group, codec, self._files.max_chars
            )
            responses = text.responses(step=step, batch_digest=digest)
            self._files.write_step(step, self._with_thumbnails(responses, text))

    def _with_thumbnails(
        self, responses: Iterator[KeptResponse], text: BatchText
    ) -> Iterator[KeptResponse]:
        """Those that pages show get them, in up to a third of the step's size."""
        folder = self._context.run.images
        chars = self._files.max_chars // 4
        for response in itertools.islice(responses, 2 * EXTREMES):
            if found := thumbnails(folder, text.whole_prompt(response.group), chars):
                response.thumbnails = found
            yield response
        yield from responses

    def _write_dropped(
        self, step: int, group_id: int, prompt: Prompt, scored: ScoredGroup, reason: str
    ) -> None:
        arrays = group_arrays(scored.prompts, scored.samples, scored.rewards, scored.episode_of)
        arrays["rewards"] = arrays["rewards"][scored.episode_of]
        arrays["group_ids"] = np.full(len(scored.samples), group_id)
        meta = scored.outcomes() | {"episodes": bool(scored.transcripts)}
        group = PromptGroup(group_id, None, prompt.to_json(), meta=meta)
        text = BatchText(arrays, lambda _: group, self._context.codec, self._files.max_chars)
        self._dropped = [each for each in self._dropped if each.step == step]
        self._dropped += itertools.islice(
            text.responses(step=step, dropped=reason), SAMPLES_OF_DROPPED
        )
        self._files.write_dropped(self._dropped)
