"""Tracks a running generate request, and sends its result to each caller that waits for it.

route.py creates one `Generation` for each distinct request, and one `Responder` for each HTTP call.
"""

from __future__ import annotations

import asyncio

from aiohttp import web

from torchtitan_rl_ft.base.concurrency.fairness import TOKENS_PER_ITERATION, turn
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.rpc.server import RequestError
from torchtitan_rl_ft.journal.chunk_stream import encode_chunks
from torchtitan_rl_ft.journal.samples import (
    FROZEN_VERSION,
    IMAGE_LOST,
    MANY_HELD_TOKENS,
    NDJSON,
    RequestFailed,
    RequestRejected,
    Sample,
    count_tokens,
    encode,
    work_of,
)
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.serving.sampling.progress import CallerView, Progress

DISCONNECT_POLL_S, LONGEST_POLL_S = 0.25, 1.0
"""The shortest and the longest interval between checks that a caller is still connected. The
interval grows with the age of the request."""

DISCONNECTED = 499
"""The HTTP status for a request whose caller has closed the connection, as in nginx."""

HEARTBEAT_S = 5.0
"""How often a caller that set `packed` is told that its request is still alive."""


class Generation:
    """The task that generates one request's samples, shared by all callers that send that request.

    Args:
        digest: A hash of the request's content, which tells a repeated request from a new one with
            the same id.
    """

    def __init__(self, digest: int, progress: Progress, task: asyncio.Task[list[Sample]]) -> None:
        self._digest, self.progress, self.task = digest, progress, task
        self.callers = 0
        task.add_done_callback(lambda _: progress.changes.notify())

    def answers(self, digest: int, version_number: int) -> bool:
        """Return whether this generation can answer the request whose hash is `digest`.

        It can while it is running. Once it has succeeded, it can if its samples ended on the
        current version, `version_number`, or come from a frozen model.
        """
        if digest != self._digest or self.task.cancelling():
            return False
        if not self.task.done():
            return True
        if self.task.cancelled() or self.task.exception() is not None:
            return False
        return all(s.max_version in (version_number, FROZEN_VERSION) for s in self.task.result())

    def result(self) -> list[Sample]:
        """Return the samples of the finished task, or raise its failure as a RequestError with the
        matching HTTP status."""
        try:
            return self.task.result()
        except RequestRejected as e:
            raise RequestError(400, str(e)) from e
        except ImageLost as e:
            raise RequestError(IMAGE_LOST, str(e)) from e
        except RequestFailed as e:
            raise RequestError(502 if e.tried else 503, str(e)) from e


class Responder:
    """Sends the result of a generation to one caller.

    A caller that asked for partial samples has a `view`, which tracks the tokens that it has
    received. Once a chunk of tokens is due, its response becomes a stream (chunk_stream.py):
    `{"partial": [SampleChunk, ...]}` any number of times, then the usual body or
    `{"error", "status"}`. A request that ends before any line is due gets a plain response.

    If the request is `packed`, the response also has a heartbeat line every HEARTBEAT_S:
    `{"partial": []}` if the samples have grown since the last one, and `{"partial": null}` if not.
    """

    def __init__(
        self, http: web.Request, generation: Generation, view: CallerView | None, packed: bool
    ) -> None:
        self._http, self._generation, self._view, self._packed = http, generation, view, packed
        self._stream: web.StreamResponse | None = None

    async def respond(self) -> web.StreamResponse:
        """Wait for the generation to end, and return the response with its samples.

        A failure becomes the last line of the stream if streaming has begun, or if there are tokens
        to send first. Otherwise it is raised as a RequestError.
        """
        await self._wait()
        try:
            samples = self._generation.result()
            if self._view is not None and any(sample.records for sample in samples):
                await self._send_chunks(self._view)  # only chunks carry records
            body = await self._encode(samples)
        except RequestError as e:
            view = self._view
            if self._stream is None and not self._has_tokens_to_resume_from(e):
                raise
            # Send the remaining tokens before the error, so that the caller can resume from them.
            if view is not None:
                await self._send_chunks(view)
            body = encode({"error": str(e), "status": e.status})
        if self._stream is None:
            return web.json_response(body=body)
        await self._send_line(body)
        await self._stream.write_eof()
        return self._stream

    def _has_tokens_to_resume_from(self, error: RequestError) -> bool:
        """Return whether a streaming caller lacks tokens that a retry of its request could use."""
        return self._view is not None and error.status != 400 and self._view.behind

    async def _wait(self) -> None:
        """Stream chunks and heartbeats until the generation ends.

        Raises RequestError if the caller disconnects. If no other caller is waiting, that also
        cancels the generation.
        """
        generation, task, view = self._generation, self._generation.task, self._view
        generation.callers += 1
        began_s = beat_s = clock.real()
        tokens = count_tokens(generation.progress.drafts)
        try:
            # Rollout uploads only a few requests with many tokens of unfinished samples at a time.
            # Acknowledge this request at once, so that rollout can send the next.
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
                # Nobody is waiting for the samples any more. Cancelling a finished task does
                # nothing.
                task.cancel()

    async def _encode(self, samples: list[Sample]) -> bytes:
        """Encode the final body. A packed body omits the tokens that were already streamed."""
        view = self._view if self._packed else None
        omit = [view.valid_tokens(i) if view else 0 for i in range(len(samples))]
        await turn(count_tokens(samples) - sum(omit))
        fields = [sample.to_json(n) for sample, n in zip(samples, omit, strict=True)]
        return encode({"samples": fields}, packed=self._packed)

    async def _send_chunks(self, view: CallerView) -> None:
        chunks = view.catch_up()
        work = [work_of(chunk.records) if chunk.records else 0 for chunk in chunks]
        if sum(work) <= TOKENS_PER_ITERATION:
            return await self._send(encode_chunks(chunks, packed=self._packed))
        # Large records get a line for each chunk, so that neither role is busy with one for long.
        for chunk, tokens in zip(chunks, work, strict=True):
            await turn(tokens)
            await self._send(encode_chunks([chunk], packed=self._packed))

    async def _send_line(self, body: bytes) -> None:
        await self._send(body + b"\n")

    async def _send(self, data: bytes) -> None:
        """Write to the streamed response. The first call starts the stream."""
        try:
            if self._stream is None:
                self._stream = web.StreamResponse(headers={"Content-Type": NDJSON})
                await self._stream.prepare(self._http)
            await self._stream.write(data)
        except ConnectionError as e:
            raise RequestError(DISCONNECTED, "the caller disconnected") from e
