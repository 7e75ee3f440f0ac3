"""A running generate request, and the response to each caller that waits for it."""

from __future__ import annotations

import asyncio

from aiohttp import web

from torchtitan_rl_ft.concurrency.fairness import turn
from torchtitan_rl_ft.images.packs import ImageLost
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.rpc.server import RequestError
from torchtitan_rl_ft.samples import (
    FROZEN_VERSION,
    IMAGE_LOST,
    MANY_HELD_TOKENS,
    NDJSON,
    RequestFailed,
    RequestRejected,
    Sample,
    count_tokens,
    encode,
)
from torchtitan_rl_ft.serving.sampling.progress import CallerView, Progress

DISCONNECT_POLL_S, LONGEST_POLL_S = 0.25, 1.0
"""How often a caller's connection is checked: less often as its request grows old."""

DISCONNECTED = 499
HEARTBEAT_S = 5.0


class Generation:
    """The task that generates a request's samples. Callers that repeat the request share it."""

    def __init__(self, digest: int, progress: Progress, task: asyncio.Task[list[Sample]]) -> None:
        """`digest` identifies the content of the request."""
        self._digest, self.progress, self.task = digest, progress, task
        self.callers = 0
        task.add_done_callback(lambda _: progress.changes.notify())

    def answers(self, digest: int, version_number: int) -> bool:
        """Whether the result is, or will be, valid for that request under the current version."""
        if digest != self._digest or self.task.cancelling():
            return False
        if not self.task.done():
            return True
        if self.task.cancelled() or self.task.exception() is not None:
            return False
        return all(s.max_version in (version_number, FROZEN_VERSION) for s in self.task.result())

    def result(self) -> list[Sample]:
        """The samples of the finished task. Raises RequestError."""
        try:
            return self.task.result()
        except RequestRejected as e:
            raise RequestError(400, str(e)) from e
        except ImageLost as e:
            raise RequestError(IMAGE_LOST, str(e)) from e
        except RequestFailed as e:
            raise RequestError(502 if e.tried else 503, str(e)) from e


class Responder:
    """Sends one caller the result of a generation.

    A caller that asked for partial samples has a `view`. Once a chunk is due, its response becomes
    a stream of JSON lines: `{"partial": [SampleChunk, ...]}` any number of times, then the usual
    body or `{"error", "status"}`. A request that ends before that gets a plain response.

    A packed response also has a line every HEARTBEAT_S: `{"partial": []}` if its samples have
    grown, and `{"partial": null}` if they wait.
    """

    def __init__(
        self, http: web.Request, generation: Generation, view: CallerView | None, packed: bool
    ) -> None:
        self._http, self._generation, self._view, self._packed = http, generation, view, packed
        self._stream: web.StreamResponse | None = None

    async def respond(self) -> web.StreamResponse:
        """Raises RequestError."""
        await self._wait()
        try:
            body = await self._encode(self._generation.result())
        except RequestError as e:
            view = self._view
            if self._stream is None and not self._has_tokens_to_resume_from(e):
                raise
            if view is not None:  # the caller can resume from the remaining tokens
                await self._send_chunks(view)
            body = encode({"error": str(e), "status": e.status})
        if self._stream is None:
            return web.json_response(body=body)
        await self._send_line(body)
        await self._stream.write_eof()
        return self._stream

    def _has_tokens_to_resume_from(self, error: RequestError) -> bool:
        return self._view is not None and error.status != 400 and self._view.behind

    async def _wait(self) -> None:
        """Stream chunks until the task is done. The last caller to disconnect cancels it."""
        generation, task, view = self._generation, self._generation.task, self._view
        generation.callers += 1
        began_s = beat_s = clock.real()
        tokens = count_tokens(generation.progress.drafts)
        try:
            if self._packed and tokens > MANY_HELD_TOKENS:
                await self._send_line(encode({"partial": None}))
            while not task.done():
                age_s = clock.real() - began_s
                poll_s = min(max(DISCONNECT_POLL_S, age_s / 4), LONGEST_POLL_S)
                if view is None:
                    await asyncio.wait({task}, timeout=poll_s)
                else:
                    changes = generation.progress.changes
                    await changes.wait_until(lambda: task.done() or view.due, poll_s)
                if self._http.transport is None or self._http.transport.is_closing():
                    raise RequestError(DISCONNECTED, "the caller disconnected")
                if view is not None and view.due and not task.done():
                    await self._send_chunks(view)
                if self._packed and clock.real() - beat_s >= HEARTBEAT_S:
                    before = tokens
                    tokens = count_tokens(generation.progress.drafts)
                    await self._send_line(encode({"partial": [] if tokens > before else None}))
                    beat_s = clock.real()
        finally:
            generation.callers -= 1
            if not generation.callers:
                task.cancel()  # no effect on a finished task

    async def _encode(self, samples: list[Sample]) -> bytes:
        view = self._view if self._packed else None
        omit = [view.valid_tokens(i) if view else 0 for i in range(len(samples))]
        await turn(count_tokens(samples) - sum(omit))
        fields = [sample.to_json(n) for sample, n in zip(samples, omit, strict=True)]
        return encode({"samples": fields}, packed=self._packed)

    async def _send_chunks(self, view: CallerView) -> None:
        await self._send_line(encode({"partial": view.catch_up()}, packed=self._packed))

    async def _send_line(self, body: bytes) -> None:
        try:
            if self._stream is None:
                self._stream = web.StreamResponse(headers={"Content-Type": NDJSON})
                await self._stream.prepare(self._http)
            await self._stream.write(body + b"\n")
        except ConnectionError as e:
            raise RequestError(DISCONNECTED, "the caller disconnected") from e
