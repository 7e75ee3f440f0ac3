"""Links one of a worker's engines to the job, and answers the job's requests to it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import aiohttp
import msgspec

from torchtitan_rl_ft.base.concurrency.tasks import cancel_all, race
from torchtitan_rl_ft.base.limits import BODY_TOO_LARGE, MAX_BODY_BYTES
from torchtitan_rl_ft.serving.engines.client import is_admin_request
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.joining import messages as m
from torchtitan_rl_ft.serving.joining.link import Link, Part
from torchtitan_rl_ft.serving.worker.weights import LocalWeights
from torchtitan_rl_ft.weights.proof import EngineLayout, derive_proof

LOAD_S = 600.0
LOAD_ROUTE = "/update_weights_from_disk"
ENGINE_ROUTES = frozenset(
    {
        *("/generate", "/abort_request", "/pause_generation", "/continue_generation"),
        *(LOAD_ROUTE, "/flush_cache", "/weights_checker", "/model_info", "/v1/loads"),
    }
)
"""SGLang's other routes could read and write this machine's files."""


class Relay:
    """One link of one engine.

    Args:
        predicted: The engine's layout, if the job cannot predict its checksums.
        on_serving: Called whenever the job has accepted the engine's weights.
    """

    def __init__(
        self,
        link: Link,
        engine: Engine,
        http: aiohttp.ClientSession,
        weights: LocalWeights,
        predicted: EngineLayout | None,
        on_serving: Callable[[], None],
    ) -> None:
        self._link, self._engine, self._http, self._weights = link, engine, http, weights
        self._predicted, self._on_serving = predicted, on_serving
        self._arriving: dict[int, tuple[str, bytearray]] = {}
        self._answering: dict[int, asyncio.Task[None]] = {}
        self._loading: asyncio.Task[None] | None = None

    async def run(self) -> m.Bye:
        """Return why the link has ended. If this is cancelled, the job hears that we leave."""

        async def until_gone() -> m.Bye:
            await self._engine.gone.wait()
            return m.Bye(m.Reason.CRASHED, self._engine.reason)

        bye = m.Bye(m.Reason.LEAVES, "the worker leaves")
        try:
            bye = await race(until_gone(), self._link.receive(self._take))
            # SGLang finishes a load even without its caller, and a second one could crash it.
            if bye.reason is m.Reason.LOST and self._loading is not None:
                await asyncio.wait([self._loading], timeout=LOAD_S)
            return bye
        finally:
            await cancel_all([*self._answering.values(), *filter(None, [self._loading])])
            self._weights.release(self)
            await self._link.close(bye)

    def _take(self, part: Part) -> None:
        number = part.exchange
        if part.head:
            self._arriving[number] = part.head, bytearray()
        if part.error:
            self._arriving.pop(number, None)
            task = self._answering.get(number)
            if task is not None:
                task.cancel()
        elif number in self._arriving:
            head, body = self._arriving[number]
            body += part.data
            if len(body) > MAX_BODY_BYTES:
                del self._arriving[number]
                self._link.give_up(number, BODY_TOO_LARGE)
            elif part.last:
                del self._arriving[number]
                task = asyncio.create_task(self._answer(number, head, body))
                self._answering[number] = task
                task.add_done_callback(lambda _: self._answering.pop(number))

    async def _answer(self, number: int, head: str, body: bytearray) -> None:
        method, _, path = head.partition(" ")
        try:
            if path == m.HOLD_ROUTE:
                held = await self._hold(msgspec.json.decode(body)["digest"])
                await self._reply(number, 200, held)
            elif path == m.VERIFY_ROUTE:
                await self._reply(number, 200, await self._weights.verify())
            elif path.partition("?")[0] not in ENGINE_ROUTES:
                await self._reply(number, 403, {"error": "a worker does not offer this route"})
            elif path.startswith(LOAD_ROUTE):
                self._loading = asyncio.create_task(self._load(number, msgspec.json.decode(body)))
                await asyncio.shield(self._loading)
            else:
                await self._forward(number, method, path, body)
        except Exception as e:  # the job must not wait for this answer
            self._link.give_up(number, f"{type(e).__name__}: {e}")

    async def _reply(self, number: int, status: int, answer: object) -> None:
        await self._link.send(number, str(status), msgspec.json.encode(answer), last=True)

    async def _hold(self, digest: str) -> m.Held:
        weights, path = self._weights, str(self._weights.folder)
        while True:
            manifest = await weights.hold(digest, self)
            layout = self._predicted
            if layout is None:
                return m.Held(path, None)
            folder, data = weights.folder, weights.data
            proof = await asyncio.to_thread(derive_proof, folder, manifest, layout, data)
            if proof.exact is None:
                raise ValueError("the checksums of these weights cannot be predicted")
            # Verified last, so that the checksums cannot be those of damaged bytes.
            if not await weights.verify():
                return m.Held(path, proof.exact)

    async def _load(self, number: int, body: dict[str, object]) -> None:
        own = {key: body[key] for key in ("weight_version", "flush_cache")}
        own["model_path"] = str(self._weights.folder)
        try:
            await self._forward(number, "POST", LOAD_ROUTE, msgspec.json.encode(own))
        finally:
            self._weights.release(self)
        self._engine.version = int(str(own["weight_version"]))  # the stall watch learns by it

    async def _forward(self, number: int, method: str, path: str, body: bytes | bytearray) -> None:
        process = self._engine.process
        key = process.admin_key if is_admin_request(method, path) else process.api_key
        headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
        async with self._http.request(
            method, process.url + path, data=body or None, headers=headers
        ) as response:
            await self._link.send(number, str(response.status), b"", last=False)
            async for data in response.content.iter_any():
                await self._link.send(number, "", data, last=False)
        await self._link.send(number, "", b"", last=True)
        if path == "/continue_generation":
            self._on_serving()
