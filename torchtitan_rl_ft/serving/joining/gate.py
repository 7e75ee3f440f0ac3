"""The routes at `rollout.join_address`. They give a worker what it needs, and nothing else."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import itertools
import logging
import socket
from collections.abc import AsyncGenerator

import aiohttp
import msgspec
from aiohttp import web

from torchtitan_rl_ft import __version__
from torchtitan_rl_ft.base.concurrency.tasks import cancel_and_wait
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.host.address import listen
from torchtitan_rl_ft.base.limits import MAX_JOIN_REQUEST_BYTES, MAX_JOINED_ENGINES
from torchtitan_rl_ft.base.rpc.server import Handler, RequestError, error_response, read_query
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.planning.placement import engine_arguments
from torchtitan_rl_ft.models.files import read_metadata
from torchtitan_rl_ft.models.platform import sglang_routes
from torchtitan_rl_ft.serving.engines.groups import SlotPlan
from torchtitan_rl_ft.serving.engines.pool import EnginePool
from torchtitan_rl_ft.serving.engines.roles import EngineRole
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.serving.joining import messages as m
from torchtitan_rl_ft.serving.joining.joined_engine import JoinedEngine
from torchtitan_rl_ft.serving.joining.link import CLOSE_S, MAX_MESSAGE_BYTES, Link
from torchtitan_rl_ft.serving.joining.linked_client import LinkedClient
from torchtitan_rl_ft.serving.joining.listener import Listener
from torchtitan_rl_ft.serving.joining.ticket import JoinKey
from torchtitan_rl_ft.serving.policy.weight_servers import WeightServers
from torchtitan_rl_ft.weights.chunk_stream import CHUNKS_ROUTE, AskedChunks

FIRST_SLOT = 1_000_000
"""Joined engines have the slot numbers from here on, which `torchtitan scale` never reaches."""

KEY_CHECK_S = 1.0
LISTEN_RETRY_S = 5.0
SOURCE_WAIT_S = 5.0
"""For a weight server with the whole version, which may be restarting or still receiving."""

OFFERED_KEYS = (
    *("pause_mode", "stream_interval_tokens", "engine_start_timeout_s"),
    *("max_prompt_tokens", "max_response_tokens", "eval_max_response_tokens"),
)

logger = logging.getLogger(__name__)
_quiet = logger.getChild("http")
_quiet.disabled = True
"""Anybody can send a malformed request, for which aiohttp would log a traceback."""


class GateUnusable(Exception):
    """The job cannot take workers with this configuration. The message names the remedy."""


class Gate:
    """Admits workers to `pool`. Use it from serving's event loop."""

    def __init__(
        self,
        pool: EnginePool,
        servers: WeightServers,
        shared: Shared,
        load: int,
        needs_prefix_cache: bool,
    ) -> None:
        """`load` and `needs_prefix_cache` are for the `Offer`."""
        self._pool, self._servers, self._shared, self._load = pool, servers, shared, load
        self._needs_prefix_cache = needs_prefix_cache
        self._group = next(g for g in engine_groups(shared.rollout) if g.role == "regular")
        self._engines: dict[int, JoinedEngine] = {}  # by number
        self._ids: dict[int, str] = {}  # the last `Hello.id` of each number
        self._links = 0  # also those that are being closed
        self._refused: dict[str, m.Bye] = {}  # by `Hello.id`
        self._ended = False

    @contextlib.asynccontextmanager
    async def opened(self, *, patient: bool) -> AsyncGenerator[None]:
        """Take workers during the block. If the port cannot be opened, a `patient` gate keeps
        trying, so that a job under way continues. Raises GateUnusable."""
        try:
            await self._read_key()
        except OSError as e:
            remedy = "replace it with `torchtitan ticket RUN --revoke`"
            raise GateUnusable(f"{self._shared.folder.join_key}: {e}: {remedy}") from e
        self._offered = await asyncio.to_thread(self._encoded_offer)
        self._offer_digest = m.offer_digest(self._offered)
        listening = self._listen(patient)
        app = web.Application(middlewares=[self._check], client_max_size=MAX_JOIN_REQUEST_BYTES)
        app.router.add_get(m.OFFER_ROUTE, self._offer)
        app.router.add_get(m.MANIFEST_ROUTE, self._manifest)
        app.router.add_post(CHUNKS_ROUTE, self._chunks)
        app.router.add_get(m.LINK_ROUTE, self._link)
        options = {"access_log": None, "logger": _quiet, "auto_decompress": False}
        runner = web.AppRunner(app, shutdown_timeout=CLOSE_S / 10, **options)
        await runner.setup()
        assert runner.server is not None
        self._server, self._listener = runner.server, Listener(runner.server, lambda: self._tls)
        tasks = [asyncio.create_task(work) for work in (self._accept(listening), self._watch_key())]
        try:
            yield
        finally:
            for task in tasks:
                await cancel_and_wait(task)
            await runner.cleanup()

    async def end(self) -> None:
        """Tell the workers that the job has ended. Without this call, they wait for its return."""
        self._ended = True
        await self._dismiss_all(m.Bye(m.Reason.ENDED, "the job has ended"))

    @property
    def status(self) -> list[dict[str, object]]:
        return [self._engines[number].to_json() for number in sorted(self._engines)]

    # Connections ----------------------------------------------------------------------------

    def _listen(self, patient: bool) -> socket.socket | None:
        address = self._shared.rollout.join_address
        try:
            return listen(address)
        except OSError as e:
            problem = (
                f"cannot listen at rollout.join_address = {address!r} ({e.strerror or e}): choose "
                "a free port, and an address of this machine or 0.0.0.0"
            )
            if not patient:
                raise GateUnusable(problem) from e
            ev.emit(self._shared.events, ev.Warn, cause=problem)
            return None

    async def _accept(self, listening: socket.socket | None) -> None:
        while listening is None:
            await asyncio.sleep(LISTEN_RETRY_S)
            with contextlib.suppress(OSError):
                listening = listen(self._shared.rollout.join_address)
        await self._listener.run(listening)

    async def _read_key(self) -> None:
        key = await asyncio.to_thread(JoinKey.at, self._shared.folder.join_key)
        self._key, self._tls = key, await asyncio.to_thread(key.tls)

    async def _watch_key(self) -> None:
        """The key changes if the ticket is revoked, or if another run takes over the session."""
        while True:
            await asyncio.sleep(KEY_CHECK_S)
            with contextlib.suppress(OSError):
                key = await asyncio.to_thread(JoinKey.at, self._shared.folder.join_key)
                if key.pem != self._key.pem:
                    await self._read_key()
                    earlier = [c.transport for c in self._server.connections if c.transport]
                    await self._dismiss_all(m.Bye(m.Reason.REFUSED, "the ticket was revoked"))
                    for transport in earlier:
                        transport.abort()

    async def _dismiss_all(self, bye: m.Bye) -> None:
        for joined in self._engines.values():
            joined.dismiss(bye)
        self._shared.changes.notify()
        await self._shared.changes.wait_until(lambda: not self._links, 2 * CLOSE_S)

    @web.middleware
    async def _check(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        given = request.headers.get("Authorization", "").encode(errors="replace")
        if not hmac.compare_digest(given, f"Bearer {self._key.secret}".encode()):
            refusal = error_response(401, "the ticket's secret is wrong")
            refusal.force_close()
            return refusal
        self._listener.admit(request.protocol)
        release = request.headers.get(m.RELEASE_HEADER)
        if release != __version__:
            return error_response(
                412,
                f"the job runs torchtitan_rl_ft {__version__} and this machine {release}: install "
                "the job's release",
            )
        try:
            self._require_running()
            if request.headers.get(m.OFFER_HEADER, self._offer_digest) != self._offer_digest:
                raise RequestError(m.CHANGED, "the job's settings have changed")
            return await handler(request)
        except RequestError as e:
            return error_response(e.status, str(e))
        except (web.HTTPException, ConnectionError):
            raise
        except Exception:
            logger.exception("%s failed for a worker", request.path)
            raise

    def _require_running(self) -> None:
        if self._ended:
            raise RequestError(m.ENDED, "the job has ended")

    def _encoded_offer(self) -> bytes:
        """A job with other settings starts another serving role, so this holds for all of ours."""
        rollout, commands = self._shared.rollout, self._shared.commands
        layout = commands.layout(self._group)
        keys = {key: getattr(rollout, key) for key in OFFERED_KEYS}
        # A CPU and a GPU have different defaults, and the log-prob limit depends on the dtype.
        keys["engine_args"] = [f"--dtype={layout.dtype}", *engine_arguments(rollout, self._group)]
        if commands.routes:
            keys["engine_args"].append(sglang_routes.FLAG)
        files = read_metadata(commands.model_path(self._group))
        offer = m.Offer(keys, self._load, self._needs_prefix_cache, m.layout_name(layout), files)
        return msgspec.msgpack.encode(offer, order="sorted")

    # Routes ---------------------------------------------------------------------------------

    async def _offer(self, _: web.Request) -> web.Response:
        return web.Response(body=self._offered)

    async def _manifest(self, request: web.Request) -> web.Response:
        servers, after = self._servers, request.query.get("after")

        def is_new() -> bool:
            current = servers.current
            return current is not None and current.digest != after

        await self._shared.changes.wait_until(lambda: self._ended or is_new(), m.POLL_S)
        self._require_running()
        if servers.current is None or not is_new():
            return web.Response(status=204)
        return web.Response(body=servers.current.to_bytes())

    async def _chunks(self, request: web.Request) -> web.StreamResponse:
        """Pass the request to a weight server, and its answer back. Nothing is kept for a slow
        worker: if the server drops the version meanwhile, the worker asks for the next one."""
        try:
            asked = msgspec.json.decode(body := await request.read(), type=AskedChunks)
        except msgspec.DecodeError as e:
            raise RequestError(400, f"invalid request: {e}") from e
        await self._shared.changes.wait_until(
            lambda: bool(self._servers.holding(asked.digest)), SOURCE_WAIT_S
        )
        sources = [server for server in self._servers.all if server.holds(asked.digest)]
        sources.sort(key=lambda server: (not server.responsive, not server.holds(asked.base)))
        if not sources or (client := sources[0].client) is None:
            raise RequestError(404, "no weight server has this version now")
        headers = {"Authorization": f"Bearer {self._servers.setup.secret}"}
        limit = aiohttp.ClientTimeout(sock_read=self._servers.setup.weights.stall_timeout_s)
        response = web.StreamResponse()
        try:
            post = self._shared.http.post
            async with post(
                client.url + CHUNKS_ROUTE, data=body, headers=headers, timeout=limit
            ) as r:
                response.set_status(r.status)
                await response.prepare(request)
                async for data in r.content.iter_any():
                    await response.write(data)
        except (aiohttp.ClientError, OSError):
            if request.transport is not None:
                request.transport.abort()
        return response

    async def _link(self, request: web.Request) -> web.StreamResponse:
        hello = read_query(request, m.Hello)
        if self._links >= MAX_JOINED_ENGINES:
            raise RequestError(503, f"the job has {MAX_JOINED_ENGINES} joined engines already")
        websocket = web.WebSocketResponse(max_msg_size=MAX_MESSAGE_BYTES, compress=False)
        await websocket.prepare(request)
        link = Link(websocket)
        refusal = self._refused.get(hello.id)
        if refusal is not None:
            await link.close(refusal)
            return websocket
        self._links += 1
        try:
            await link.close(await self._serve(link, hello))
        finally:
            self._links -= 1
            self._shared.changes.notify()
        return websocket

    async def _serve(self, link: Link, hello: m.Hello) -> m.Bye:
        """An engine that comes back keeps its name, unless another one has taken it."""
        number = next((n for n, id in self._ids.items() if id == hello.id), None)
        if number is not None and (earlier := self._engines.get(number)) is not None:
            earlier.dismiss(m.Bye(m.Reason.LOST, "it has connected again"))
            await self._shared.changes.wait_until(lambda: number not in self._engines, CLOSE_S)
        if number is None or number in self._engines:
            number = next(n for n in itertools.count() if n not in self._engines)
        slot, ranks = FIRST_SLOT + number, self._shared.commands.layout(self._group).ranks
        plan = SlotPlan(slot, self._group, slot, ranks, 0, EngineRole.JOINED)
        client = LinkedClient(self._shared.http, link, f"joined-{number}")
        joined = self._engines[number] = JoinedEngine(plan, client, hello, self._shared)
        self._ids[number] = hello.id
        try:
            with self._pool.joining(joined.engine):
                bye = await joined.serve()
        finally:
            del self._engines[number]
        if joined.engine.convicted:
            self._refused[hello.id] = bye
        return bye
