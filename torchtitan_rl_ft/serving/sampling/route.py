"""POST /v1/generate."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from aiohttp import web

from torchtitan_rl_ft.rpc.server import RequestError, read_body
from torchtitan_rl_ft.samples import GenerateRequest
from torchtitan_rl_ft.serving.sampling.generation import Generation, Responder
from torchtitan_rl_ft.serving.sampling.progress import CallerView, Progress
from torchtitan_rl_ft.serving.sampling.sampler import Sampler
from torchtitan_rl_ft.serving.session.admission import Admission

CACHED_GENERATIONS = 256


class GenerateRoute:
    def __init__(self, sampler: Sampler, admission: Admission, version: Callable[[], int]) -> None:
        self._sampler, self._admission, self._version = sampler, admission, version
        self._generations: dict[str, Generation] = {}
        self._finished: deque[tuple[str, Generation]] = deque()

    async def handle(self, http_request: web.Request) -> web.StreamResponse:
        """Answer a `GenerateRequest` with `{"samples": [Sample, ...]}`, in the order of its seeds.

        The status is 400 for an invalid request, 502 if engines failed on it, and 503 if no engine
        received it. `Responder` describes the streamed form of the response.

        A repeated request joins the first one, or gets its samples while their version is current.
        When the last caller disconnects, the request is cancelled, in the engine too.
        """
        request = await read_body(http_request, GenerateRequest)
        admission = self._admission
        if not await admission.opened(request.timeout_s):
            raise RequestError(503, f"serving accepts no requests: {admission.closed}")
        generation = self._generations.get(request.request_id)
        if generation is None or not generation.answers(request, self._version()):
            progress = Progress(request)
            task = asyncio.create_task(self._sampler.generate(request, progress))
            generation = self._generations[request.request_id] = Generation(request, progress, task)
            task.add_done_callback(lambda _: self._cache(request.request_id, generation))
        view = None
        if request.partial_interval_tokens:
            view = CallerView(generation.progress, request, self._sampler.stream_interval_tokens)
        return await Responder(http_request, generation, view).respond()

    def _cache(self, request_id: str, generation: Generation) -> None:
        """Keep a finished generation in place of the oldest one."""
        self._finished.append((request_id, generation))
        if len(self._finished) > CACHED_GENERATIONS:
            request_id, oldest = self._finished.popleft()
            if self._generations.get(request_id) is oldest:
                del self._generations[request_id]
