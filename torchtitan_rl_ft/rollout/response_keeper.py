"""Writes the responses of each committed step to `responses/` as text, for the user to read.

A background thread follows the journal, and decodes each batch once it is trained. Training never
waits for that thread. After a kill or a failed write, the thread catches up from the journal.
batch_text.py decodes a batch, and response_files.py writes the files.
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

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.events.log import warn
from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.journal.errors import JournalStateError
from torchtitan_rl_ft.journal.records import arrays_in_file
from torchtitan_rl_ft.journal.store import PromptGroup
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
from torchtitan_rl_ft.rollout.response_files import ResponseFiles
from torchtitan_rl_ft.rollout.sealing import group_arrays
from torchtitan_rl_ft.task.plugins.protocols import Prompt

logger = logging.getLogger(__name__)

FINISH_S = 30.0
"""How long a job that will not be resumed waits for the background thread to write the responses of
the remaining steps."""

INTERRUPT_S = 2.0
"""How long an interrupted job waits for the background thread. The wait is short, because the
thread can catch up when the job resumes."""

DIGEST_CHARS = 16
"""How many characters of a batch's digest are stored with each response, to identify its batch."""

DROPPED_GROUPS = 4
"""Responses are kept for at most this many of the prompt groups that a filter drops in one step."""

SAMPLES_OF_DROPPED = 4
"""The most responses that are kept of one dropped group."""


class ResponseKeeper:
    """Keeps trained responses, and a few dropped ones, as text files in the run folder.

    Its public methods are called on the event loop, and only queue work for the thread that
    `running` starts. Setting `observability.responses_mb` to 0 turns it off.
    """

    def __init__(self, context: RolloutContext, total_steps: int) -> None:
        self._context = context
        self._journal = context.journal
        self._total_steps = total_steps
        self._limit_mb = context.config.observability.responses_mb
        if not context.trains and StoredRun(context.run.journal).was_used():
            # This job only generates, in the folder of a training run. Write nothing, so that the
            # responses of that run stay as they are.
            self._limit_mb = 0
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._tip = 0
        self._dropped_step = 0
        self._dropped_groups = 0
        # Only the writing thread changes the attributes from here on.
        self._written: int | None = None
        self._dropped: list[KeptResponse] = []
        self._once = Once()
        self.cpu_s = 0.0

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Run the writing thread for the duration of the block.

        On exit, wait a limited time for it to finish its queue.
        """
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
        """Keep some responses of a group that a filter has dropped, which no batch will contain.

        Only the first few dropped groups of a step are kept, and they replace those of the previous
        step.
        """
        step = len(self._journal.plan) + 1
        if step != self._dropped_step:
            self._dropped_step = step
            self._dropped_groups = 0
        self._dropped_groups += 1
        if self._limit_mb and self._dropped_groups <= DROPPED_GROUPS:
            self._work.put(lambda: self._write_dropped(step, group_id, prompt, scored, reason))

    def _follow(self) -> None:
        """Queue the writing of new steps if the last committed step has changed.

        The journal calls this after each of its changes.
        """
        tip = self._journal.tip.step if self._context.trains else len(self._journal.plan)
        if self._limit_mb and tip != self._tip:
            self._tip = tip
            self._work.put(lambda: self._catch_up(tip))

    def _run(self) -> None:
        """Run the queued work until None arrives.

        This is the body of the writing thread. An error causes a warning, and the thread continues.
        """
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
        """Write the missing or outdated files of all steps up to `tip`, the last committed step."""
        # On the first call in this process, continue from the newest file that still matches the
        # journal.
        if self._written is None:
            steps = reversed(kept_steps(self._context.run))
            self._written = next((n for n in steps if n <= tip and self._is_current(n)), 0)
        # After a rewind, the steps beyond `tip` must be written again once they are committed.
        self._written = min(self._written, tip)
        for step in range(max(self._written + 1, self._journal.freed_through), tip + 1):
            try:
                self._write_step(step)
            except OSError:
                # Leave `_written` as it is, so that the next commit tries this step again.
                raise
            except JournalStateError:
                # The journal no longer has the step's batch, so skip the step.
                pass
            except Exception as e:
                self._warn(e)
            self._written = step

    def _is_current(self, step: int) -> bool:
        """Return whether the step's file is undamaged, and comes from the batch that the journal
        now has for that step."""
        batch = self._journal.plan.get(step)
        damaged = []
        responses = read_responses(step_file(self._context.run, step), damaged.append)
        digests = {response.batch_digest for response in responses}
        return batch is not None and digests == {batch.digest[:DIGEST_CHARS]} and not damaged

    def _write_step(self, step: int) -> None:
        """Decode the batch of `step`, and write its responses to the step's file."""
        batch = self._journal.plan.get(step)
        if batch is None:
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
        """Yield `responses`, and add thumbnails of the prompt's images to the first few.

        Those are the best and the worst responses, which the report pages show. The thumbnails take
        up to about a third of the size of the step's file.
        """
        folder = self._context.run.images
        chars = self._files.max_chars // 4
        for response in itertools.islice(responses, 2 * EXTREMES):
            found = thumbnails(folder, text.whole_prompt(response.group), chars)
            if found:
                response.thumbnails = found
            yield response
        yield from responses

    def _write_dropped(
        self, step: int, group_id: int, prompt: Prompt, scored: ScoredGroup, reason: str
    ) -> None:
        """Add a few responses of a dropped group to the file of dropped responses, and remove the
        responses of other steps from that file."""
        arrays = group_arrays(scored.prompts, scored.samples, scored.rewards, scored.episode_of)
        # `BatchText` expects the arrays of a batch, which have a reward and a group id for each
        # row.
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
