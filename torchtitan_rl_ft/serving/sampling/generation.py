"""A running generate request, and the response to each caller that waits for it."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from aiohttp import web

from torchtitan_rl_ft.rpc.server import RequestError
from torchtitan_rl_ft.samples import (
    FROZEN_VERSION,
    NDJSON,
    GenerateRequest,
    RequestFailed,
    RequestRejected,
    Sample,
)
from torchtitan_rl_ft.serving.sampling.progress import CallerView, Progress

DISCONNECT_POLL_S = 0.25
DISCONNECTED = 499


class Generation:
    """The task that generates a request's samples. Callers that repeat the request share it."""

    def __init__(
        self, request: GenerateRequest, progress: Progress, task: asyncio.Task[list[Sample]]
    ) -> None:
        self._request, self.progress, self.task = request, progress, task
        self.callers = 0
        task.add_done_callback(lambda _: progress.changes.notify())

    def answers(self, request: GenerateRequest, version: int) -> bool:
        """Whether the result is, or will be, valid for `request` under the current `version`."""
        if request != self._request or self.task.cancelling():
            return False
        if not self.task.done():
            return True
        if self.task.cancelled() or self.task.exception() is not None:
            return False
        return all(s.max_version in (version, FROZEN_VERSION) for s in self.task.result())

    def result(self) -> dict[str, Any]:
        """The response body of the finished task. Raises RequestError."""
        try:
            return {"samples": [sample.to_json() for sample in self.task.result()]}
        except RequestRejected as e:
            raise RequestError(400, str(e)) from e
        except RequestFailed as e:
            raise RequestError(502 if e.tried else 503, str(e)) from e


class Responder:
    """Sends one caller the result of a generation.

    A caller that asked for partial samples has a `view`. Once a chunk is due, its response becomes
    a stream of JSON lines: `{"partial": [SampleChunk, ...]}` any number of times, then the usual
    body or `{"error", "status"}`. A request that ends before that gets a plain response.
    """

    def __init__(self, http: web.Request, generation: Generation, view: CallerView | None) -> None:
        self._http, self._generation, self._view = http, generation, view
        self._stream: web.StreamResponse | None = None

    async def respond(self) -> web.StreamResponse:
        """Raises RequestError."""
        await self._wait()
        try:
            body = self._generation.result()
        except RequestError as e:
            view = self._view
            if view is None or (self._stream is None and (e.status == 400 or not view.behind)):
                raise
            # Send the remaining tokens first, so that the caller can resume from them.
            await self._send_line({"partial": view.catch_up()})
            body = {"error": str(e), "status": e.status}
        if self._stream is None:
            return web.json_response(body=msgspec.json.encode(body))
        await self._send_line(body)
        await self._stream.write_eof()
        return self._stream

    async def _wait(self) -> None:
        """Stream chunks until the task is done. The last caller to disconnect cancels it."""
        generation, task, view = self._generation, self._generation.task, self._view
        generation.callers += 1
        try:
            while not task.done():
                if view is None:
                    await asyncio.wait({task}, timeout=DISCONNECT_POLL_S)
                else:
                    changes = generation.progress.changes
                    await changes.wait_until(lambda: task.done() or view.due, DISCONNECT_POLL_S)
                if self._http.transport is None or self._http.transport.is_closing():
                    raise RequestError(DISCONNECTED, "the caller disconnected")
                if view is not None and view.due and not task.done():
                    await self._send_line({"partial": view.catch_up()})
        finally:
            generation.callers -= 1
            if not generation.callers:
                task.cancel()  # no effect on a finished task

    async def _send_line(self, body: dict[str, Any]) -> None:
        try:
            if self._stream is None:
                self._stream = web.StreamResponse(headers={"Content-Type": NDJSON})
                await self._stream.prepare(self._http)
            await self._stream.write(msgspec.json.encode(body) + b"\n")
        except ConnectionError as e:
            raise RequestError(DISCONNECTED, "the caller disconnected") from e
