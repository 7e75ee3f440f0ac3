"""Handles `POST /v1/generate`, through which rollout asks serving for samples.

A request starts a `Generation` (generation.py) or joins the one of an equal request. The generation
runs `Sampler.generate` (sampler.py), which passes the request on to the router (router.py).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

import xxhash
from aiohttp import web
from msgspec import Raw, Struct, json
from msgspec.structs import replace

from torchtitan_rl_ft.base.concurrency.fairness import turn
from torchtitan_rl_ft.base.rpc.server import RequestError, read_body
from torchtitan_rl_ft.journal.samples import GenerateRequest, RequestRejected, count_tokens, work_of
from torchtitan_rl_ft.serving.sampling.generation import Generation, Responder
from torchtitan_rl_ft.serving.sampling.progress import CallerView, Progress
from torchtitan_rl_ft.serving.sampling.sampler import Sampler
from torchtitan_rl_ft.serving.session.admission import Admission

CACHED_GENERATIONS = 256
"""The most finished generations that are kept for callers that repeat their request."""

CACHED_TOKENS = 2_000_000
"""The most output tokens that the kept generations may have in total. Records count as the
tokens that `work_of` gives."""


LARGE_BODY_BYTES = 4 << 20


class _Prompt(Struct):
    input_ids: Raw


class GenerateRoute:
    """Answers sample requests, and caches results so that a repeated one is not generated twice.

    Args:
        admission: Makes requests wait until the job that owns the session has published weights.
        version: Returns the number of the version that the engines must serve now.
    """

    def __init__(self, sampler: Sampler, admission: Admission, version: Callable[[], int]) -> None:
        self._sampler, self._admission, self._version = sampler, admission, version
        self._generations: dict[str, Generation] = {}
        self._finished: deque[tuple[str, Generation, int]] = deque()
        self._cached_tokens = 0

    async def handle(self, http_request: web.Request) -> web.StreamResponse:
        """Answer a `GenerateRequest` with `{"samples": [Sample, ...]}`, in the order of its seeds.

        A repeated request joins the first one while that is running. Afterwards it gets the same
        samples, as long as their version is still current. When the last caller disconnects, the
        request is cancelled, in the engine too. `Responder` describes the streamed response.

        The status is 400 for an invalid request, 410 for a lost image, 502 if the request makes
        engines fail, and 503 if the engines made no progress.
        """
        request = await read_body(http_request, GenerateRequest, self._refuse_long_prompt)
        earlier_turns = len(request.input_ids) if request.affinity else 0
        # Hashing and copying many tokens blocks the event loop, so a large request first waits for
        # its turn, which lets other tasks run.
        await turn(count_tokens(request.held) + earlier_turns)
        admission = self._admission
        if not await admission.opened(request.timeout_s):
            raise RequestError(503, f"serving accepts no requests: {admission.closed}")
        generation = self._join(request)
        view = None
        if request.partial_interval_tokens:
            view = CallerView(generation.progress, request, self._sampler.stream_interval_tokens)
        responder = Responder(http_request, generation, view, request.packed)
        # The request's partial samples can be large, and the generation has its own copy.
        del request
        return await responder.respond()

    def _refuse_long_prompt(self, body: bytes | bytearray) -> None:
        """Count the tokens in a large body without decoding them, which would take seconds and many
        times its size. Raises RequestError."""
        if len(body) < LARGE_BODY_BYTES:
            return
        try:
            tokens = bytes(json.decode(body, type=_Prompt).input_ids).count(b",") + 1
            self._sampler.require_length(tokens)
        except RequestRejected as e:
            raise RequestError(400, str(e)) from e
        except (ValueError, RecursionError):
            return  # `read_body` says what is wrong

    def forget(self) -> None:
        """Drop the known generations, so that no later request gets the samples of an earlier one.

        Serving calls this after it has retired an engine that computed wrong log-probs.
        """
        self._generations.clear()

    def _join(self, request: GenerateRequest) -> Generation:
        """Return the generation that already answers this request, or start a new one."""
        request_id = request.request_id
        digest = xxhash.xxh3_128_intdigest(json.encode(request, enc_hook=xxhash.xxh3_128_digest))
        generation = self._generations.get(request_id)
        if generation is None or not generation.answers(digest, self._version()):
            progress = Progress(request)
            if request.held:
                request = replace(request, held=progress.drafts)
            task = asyncio.create_task(self._sampler.generate(request, progress))
            generation = self._generations[request_id] = Generation(digest, progress, task)
            task.add_done_callback(lambda _: self._cache(request_id, generation))
        return generation

    def _cache(self, request_id: str, generation: Generation) -> None:
        """Cache a finished generation, and evict the oldest ones if the cache is full."""
        # A cancelled task's traceback keeps its partial samples alive until a full garbage
        # collection, so free their tokens now.
        if generation.task.cancelled():
            for draft in generation.progress.drafts:
                draft.cut(0)
        drafts = generation.progress.drafts
        tokens = count_tokens(drafts) + sum(work_of(draft.records) for draft in drafts)
        self._finished.append((request_id, generation, tokens))
        self._cached_tokens += tokens
        while len(self._finished) > CACHED_GENERATIONS or self._cached_tokens > CACHED_TOKENS:
            request_id, oldest, tokens = self._finished.popleft()
            self._cached_tokens -= tokens
            if self._generations.get(request_id) is oldest:
                del self._generations[request_id]
