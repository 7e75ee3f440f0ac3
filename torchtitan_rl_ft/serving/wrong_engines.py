"""Serving's routes for rollout/wrong_engines/: make every engine sample, and retire one."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import msgspec
from aiohttp import web

from torchtitan_rl_ft.base.concurrency.tasks import race
from torchtitan_rl_ft.base.rpc.server import RequestError, read_body
from torchtitan_rl_ft.base.rpc.serving import Continuation, Examine, Examined, RetireWrong
from torchtitan_rl_ft.config.derived.groups import POLICY
from torchtitan_rl_ft.journal.samples import IMAGE_LOST, RequestRejected
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.serving.engines.engine import source_of
from torchtitan_rl_ft.serving.engines.external import NO_ANSWER
from torchtitan_rl_ft.serving.engines.image_files import ImageFiles
from torchtitan_rl_ft.serving.engines.pair import Server
from torchtitan_rl_ft.serving.engines.samples import Draft, Leg
from torchtitan_rl_ft.serving.service import ServingService

WAIT_S = 5.0
"""For the engines to reach a state. The caller repeats its request after that. Joined engines also
get this much longer than the job's own to answer."""


def routes(service: ServingService, forget_samples: Callable[[], None]) -> list[web.RouteDef]:
    pool = service.pool

    async def examine(request: web.Request) -> web.Response:
        body = await read_body(request, Examine)

        def ready() -> bool:
            current = service.versions.current
            served = current is not None and current.version.history_id == body.history_id
            return served and pool.all_current(service.version)

        pool.take_memory_back()
        if not await pool.wait_until(ready, WAIT_S):
            raise RequestError(503, "the engines do not serve these weights yet")
        servers = pool.servers(POLICY)
        any_aside = any(engine.aside and engine.plan.takes_versions for engine in pool.engines)
        prompts = body.prompts[: max(1, body.samples // max(1, len(servers)))]
        try:
            images = [await service.sampler.images(prompt, POLICY) for prompt in prompts]
            # Each prompt with images is a request of its own, which bounds the files in memory.
            parts: list[Any] = [([i], files()) for i, files in enumerate(images) if files]
            plain = [i for i, files in enumerate(images) if not files]
            if plain:
                parts.append((plain, None))
            late = asyncio.Event()
            own, joined = (
                asyncio.gather(*(_continue(s, body, *p, late=late) for s in some for p in parts))
                for some in (
                    [server for server in servers if server not in pool.joined],
                    [server for server in servers if server in pool.joined],
                )
            )
            try:
                answers = await own
                await asyncio.wait([joined], timeout=WAIT_S)
            finally:
                late.set()
            answers += await joined
        except (RequestRejected, ImageLost) as e:
            raise RequestError(IMAGE_LOST if isinstance(e, ImageLost) else 400, str(e)) from e
        found = Examined([each for some in answers for each in some], pool.starting or any_aside)
        return web.json_response(msgspec.to_builtins(found))

    async def retire(request: web.Request) -> web.Response:
        body = await read_body(request, RetireWrong)
        wanted = {part for source in body.sources for part in source.split("+")}
        if pool.adopting:
            raise RequestError(503, "the engines are being adopted")
        for engine in (wrong := [engine for engine in pool.engines if engine.source in wanted]):
            engine.convict("it computed wrong log-probs")
        if not await pool.wait_until(lambda: set(wrong).isdisjoint(pool.engines), WAIT_S):
            raise RequestError(503, "the engine has not ended yet")
        forget_samples()
        return web.json_response({})

    return [web.post(Examine.route, examine), web.post(RetireWrong.route, retire)]


async def _continue(
    server: Server,
    asked: Examine,
    indices: list[int],
    images: ImageFiles | None,
    *,
    late: asyncio.Event,
) -> list[Continuation]:
    """An engine that fails gives no evidence. The health checks deal with it. Once it is `late`,
    it gives the tokens that have arrived."""
    prompts = [asked.prompts[i] for i in indices]
    legs = [Leg(Draft(), server.name, server.version or 0) for _ in prompts]
    sampling = {"temperature": asked.temperature, "ignore_eos": True}
    body = {
        "input_ids": prompts,
        "sampling_params": [
            sampling | {"max_new_tokens": max(1, min(asked.tokens, asked.max_length - len(prompt)))}
            for prompt in prompts
        ],
        "return_logprob": True,
        **({"stream": True, "image_data": images} if images else {"stream": False}),
    }

    def take(message: dict[str, Any]) -> None:
        legs[message.get("index", 0)].take(message)

    answer = asyncio.create_task(server.client.generate(body, take, asked.timeout_s))
    gone = asyncio.create_task(race(server.gone.wait(), late.wait()))
    server.begin(len(legs))
    try:
        await asyncio.wait({answer, gone}, return_when=asyncio.FIRST_COMPLETED)
        if answer.done():
            with contextlib.suppress(*NO_ANSWER):
                answer.result()
    finally:
        answer.cancel()
        gone.cancel()
        server.end(len(legs))
    source = source_of(server.engines)
    return [
        Continuation(source, i, leg.draft.output_ids.tolist(), leg.draft.logprobs.tolist())
        for i, leg in zip(indices, legs, strict=True)
        if leg.tokens
    ]
