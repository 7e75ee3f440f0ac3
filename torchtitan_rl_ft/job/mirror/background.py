"""Uploads in a thread of the supervisor. Nothing but the job's exit ever waits for it.

If checkpoints come faster than they can be sent, the mirror skips some and gets the newest. A
failed upload is tried again after a delay that doubles, up to `MAX_RETRY_S`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.config.derived.homes import CHECKPOINTS
from torchtitan_rl_ft.config.derived.mirror import KEY
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.mirror.claim import RELEASE_S
from torchtitan_rl_ft.job.mirror.manifest import Ending
from torchtitan_rl_ft.job.mirror.store import Interrupted, MirrorError, MirrorRefused
from torchtitan_rl_ft.job.mirror.upload import Uploader
from torchtitan_rl_ft.journal.checkpoints import MARKER
from torchtitan_rl_ft.reports.outline import withheld
from torchtitan_rl_ft.reports.redaction import Redactor
from torchtitan_rl_ft.supervisor.lifecycle import COMPLETE
from torchtitan_rl_ft.supervisor.outcome import JobOutcome

POLL_S = 1.0
MAX_RETRY_S = 30.0
LIMIT = "recovery.mirror_timeout_s"
LOOK_AGAIN_S = 300.0
"""Without a new checkpoint, a rewind or the loss of the mirror is noticed after this time."""

Wait = Callable[[Callable[[], bool], float], Awaitable[None]]


class BackgroundMirror:
    """Uploads each new checkpoint while the job trains, and the rest of the run at its end.

    The thread starts with the object. A failed upload is reported as an event and tried again, and
    never stops training.
    """

    def __init__(self, job: Resolved, events: EventSink, secret: str) -> None:
        self._job, self._events, self._redact = job, events, Redactor(secret)
        self._uploader = Uploader(job, self._redact)
        self._wake, self._closed = threading.Event(), False
        self._ending: Ending | None = None
        self._finished = self._refused = self._retries = False
        self._problem = ""
        self._told: object = None
        self._thread = threading.Thread(target=self._run, name=KEY, daemon=True)
        self._thread.start()

    async def finish(self, outcome: JobOutcome, wait: Wait) -> JobOutcome:
        """Upload what the roles have left. `wait(done, limit_s)` may return early, at a signal.

        A complete run does not exit with 0 without its upload, because its host may then be given
        up.
        """
        ended_by = ""
        uploads = outcome.planned or outcome.exit_code != ExitCode.INTERRUPTED
        if pause.cause() and outcome.exit_code != ExitCode.DONE:
            self._problem = "the run's storage has failed"
        elif uploads:
            self._retries = outcome.planned or outcome.exit_code in COMPLETE
            ending = Ending(withheld(outcome.cause), int(outcome.exit_code))
            ended_by = await self._upload_last(ending, wait)
        if uploads and not self._finished:
            why = self._problem or ended_by
            cause = f"the last upload is unfinished: {why}"
            self._emit("fail", cause)
            if outcome.exit_code == ExitCode.DONE:
                code = ExitCode.FAILED if self._refused else ExitCode.REQUEUE
                cause = f"the run is complete, but {cause}. The next start uploads it"
                outcome = replace(outcome, exit_code=code, cause=cause)
        self._closed = True
        self._wake.set()
        await asyncio.to_thread(self._thread.join, RELEASE_S)
        return outcome

    async def _upload_last(self, ending: Ending, wait: Wait) -> str:
        """Wait while the upload advances. A limit that the user has set is for all of it instead.
        Returns why the wait has ended, in case the upload is unfinished."""
        limit_s, is_total = self._job.get(LIMIT), self._job.is_set(LIMIT)
        progress, sign = self._uploader.store.progress, self._job.run_folder.uploading
        how_long = f"up to {limit_s:g} s" if is_total else "as long as it advances"
        self._emit("wait", f"waiting for the last upload, for {how_long}")
        progress.restart()
        began_s = shown_s = progress.advanced_s

        def expired() -> bool:
            return time.monotonic() - (began_s if is_total else progress.advanced_s) >= limit_s

        def done() -> bool:
            """Whether the wait is over. This also touches the sign by which others see that the
            upload advances."""
            nonlocal shown_s
            if progress.advanced_s >= shown_s + POLL_S:
                shown_s = progress.advanced_s
                with contextlib.suppress(OSError):
                    sign.write_bytes(b"\n")  # some volumes cannot set a time
            return not self._thread.is_alive() or expired()

        self._ending = ending
        self._wake.set()
        await wait(done, math.inf)
        with contextlib.suppress(OSError):
            sign.unlink()
        if not expired():
            return "a signal has ended the wait"
        if is_total:
            return f"it takes longer than {LIMIT} = {limit_s:g}, which you can raise or remove"
        return f"it has not advanced for {limit_s:g} s"

    def _run(self) -> None:
        """The thread's loop. It uploads when a checkpoint is new, when the job ends, or when a
        retry is due."""
        seen, tried, due_s, retry_s = set(), None, 0.0, 0.0
        with self._uploader.claim.kept():
            while not self._closed:
                self._wake.clear()
                saved, ending = self._saved(), self._ending
                if ending and ending.exit_code:  # the checkpoint needs an export's bandwidth
                    self._uploader.store.abort_large()
                due = saved - seen or ending is not tried or time.monotonic() >= due_s
                if due and not pause.cause():
                    try:
                        worked = self._update(ending, saved)
                    except Interrupted:
                        continue
                    if ending and (worked or self._refused or not self._retries):
                        self._finished = worked
                        break
                    earlier_s = retry_s if ending is tried else 0.0  # the last upload starts anew
                    longer_s = min(2 * earlier_s + POLL_S, MAX_RETRY_S)
                    seen, tried, retry_s = saved, ending, 0.0 if worked else longer_s
                    due_s = time.monotonic() + (retry_s or LOOK_AGAIN_S)
                self._wake.wait(POLL_S)
            self._uploader.store.abort_large()

    def _saved(self) -> set[Path]:
        """Return the folders of the run's complete checkpoints."""
        with contextlib.suppress(OSError):  # the job pauses for that
            folder = self._job.run_folder.path / self._job.get(CHECKPOINTS)
            return {marker.parent for marker in folder.glob(f"step-*/{MARKER}")}
        return set()

    def _update(self, ending: Ending | None, saved: set[Path]) -> bool:
        """Try one upload, report its result, and return whether it worked.

        `saved` are the checkpoints that existed at its start. Raises Interrupted when the job ends,
        or when a newer checkpoint should go first.
        """
        began_s = time.monotonic()
        if self._ending is None:  # only the last upload's counts are needed
            self._uploader.store.progress.restart()

        def begins(step: int) -> None:
            if not self._problem:
                self._emit("upload", f"uploading the checkpoint of step {step}")

        def arrived() -> None:
            if not self._problem:
                self._emit("upload", None)

        def update() -> None:
            with self._uploader.store.unless(lambda: self._closed or self._ending is not ending):
                self._uploader.update(ending, begins, arrived, lambda: bool(self._saved() - saved))

        try:
            try:
                update()
            except (FileNotFoundError, MirrorRefused):  # a file or a key has just been replaced
                update()
        except Interrupted:
            self._problem = ""
            raise
        except Exception as e:  # training continues
            why = str(e) if isinstance(e, MirrorError) else f"{type(e).__name__}: {e}"
            self._problem, self._refused = self._redact(why), isinstance(e, MirrorRefused)
            self._emit("fail", self._problem)
            return False
        cause = "the mirror works again" if self._problem else None
        self._problem, self._refused = "", False
        self._emit("hold", cause, round(time.monotonic() - began_s, 3))
        return True

    def _emit(self, phase: str, cause: str | None, seconds: float | None = None) -> None:
        """Log the mirror's state and its lag. A state that lasts has one event for each
        checkpoint."""
        held = self._uploader.held
        with contextlib.suppress(OSError):
            names = (folder.name.split("-")[1] for folder in self._saved())
            newest = max((int(name) for name in names if name.isdecimal()), default=0)
            step = held.step if held else None
            state = phase, step, newest, self._ending
            if self._closed or self._told == state:
                return
            self._told = state
            ev.emit(
                self._events,
                ev.Mirror,
                phase=phase,
                cause=cause,
                step=step,
                lag_steps=max(0, newest - (step or 0)),
                bytes=self._uploader.sent_bytes,
                seconds=seconds,
            )
