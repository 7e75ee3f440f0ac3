"""The routes of a weight server. messages.py documents each of them."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
from aiohttp import web

from torchtitan_rl_ft.base.concurrency.tasks import in_background
from torchtitan_rl_ft.base.rpc.server import RequestError
from torchtitan_rl_ft.weights.chunk_stream import CHUNKS_ROUTE
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE
from torchtitan_rl_ft.weights.manifest import Manifest, WeightsInvalid, decode_manifest
from torchtitan_rl_ft.weights.proof import EngineLayout, derive_proof
from torchtitan_rl_ft.weights.server import agent
from torchtitan_rl_ft.weights.server import messages as m
from torchtitan_rl_ft.weights.server.chunk_source import ChunkSource
from torchtitan_rl_ft.weights.server.client import ServerClient
from torchtitan_rl_ft.weights.server.kept_patches import KeptPatches
from torchtitan_rl_ft.weights.server.launch import ServerSettings
from torchtitan_rl_ft.weights.server.puller import Puller
from torchtitan_rl_ft.weights.server.receiver import Receiver
from torchtitan_rl_ft.weights.server.sender import Sender
from torchtitan_rl_ft.weights.server.store import Buffer, Store, UnknownBuffer

KEPT_MANIFESTS = 3
"""Of those that were posted last: the served version, the next, and a rival's. The manifests of the
store's copies are always known."""


class WeightServerApp:
    """Only a server that has peers and UCX devices loads NIXL. Raises NixlUnavailable, NixlError,
    OSError."""

    def __init__(self, settings: ServerSettings, secret: str, http: aiohttp.ClientSession) -> None:
        self._secret, self._http, weights = secret, http, settings.weights
        self._store = Store(Path(settings.folder), Path(settings.model), settings.owner)
        self._manifests = Manifests(self._store)
        self._patches = KeptPatches()
        self._source = ChunkSource(self._store, self._patches, weights.fetch_timeout_s)
        self._handlers: dict[Any, Callable[[Any], Awaitable[Any]]] = {
            m.Ping: self.ping,
            m.Describe: self.describe,
            m.Reserve: self.reserve,
            m.Commit: self.commit,
            m.Verify: self.verify,
            m.Free: self.free,
            m.Receive: self.receive,
        }
        self._nixl = ""
        with contextlib.suppress(agent.NixlUnavailable):
            self._nixl = agent.nixl_version()
        load = functools.cache(lambda: agent.load(weights, self._store.folder))

        def make_agent() -> agent.Agent:
            return agent.make(load(), settings.name, weights)

        self._sender = Sender(make_agent, weights.stall_timeout_s)
        self._receiver, self._receiving = Receiver(make_agent, weights, self._nixl), asyncio.Lock()
        self._transfer = Puller(self._store, self._patches, weights.stall_timeout_s).receive
        if weights.uses_nixl:
            self._handlers |= {m.Register: self.register, m.Send: self.send}
            self._transfer = self._receiver.receive
            if settings.has_peers:
                self._sender.prepare()

    def routes(self) -> list[web.RouteDef]:
        posts = [web.post(k.route, functools.partial(self._handle, k)) for k in self._handlers]
        posts.append(web.post(CHUNKS_ROUTE, self._source.answer))
        return [*posts, web.post(m.MANIFEST_ROUTE, self.add_manifest)]

    async def add_manifest(self, request: web.Request) -> web.Response:
        await self._manifests.add(request.match_info["digest"], await request.read())
        return web.json_response({})

    async def _handle(self, kind: Any, request: web.Request) -> web.Response:
        try:
            body = await request.read()
            if len(body) > m.LARGE_BYTES:
                message = await asyncio.to_thread(msgspec.json.decode, body, type=kind)
            else:
                message = msgspec.json.decode(body, type=kind)
            answer = await self._handlers[kind](message)
        except msgspec.DecodeError as e:
            raise RequestError(400, f"invalid request: {e}") from e
        except agent.NixlError as e:
            raise RequestError(502, str(e)) from e
        except agent.NixlUnavailable as e:
            raise RequestError(503, str(e)) from e
        except OSError as e:
            raise RequestError(507 if e.errno == errno.ENOSPC else 500, str(e)) from e
        return web.Response(body=m.encode_answer(answer), content_type="application/json")

    async def ping(self, _: m.Ping) -> dict[str, Any]:
        self._store.check_folder()
        self._sender.check_progress()
        self._receiver.check_progress()
        in_background(self._release_removed())  # those that a transfer was in the way of
        return {}

    async def _release_removed(self) -> None:
        """RDMA pins what is registered, so a deleted buffer takes memory until this is called."""
        await asyncio.gather(self._sender.release_removed(), self._receiver.release_removed())

    async def describe(self, request: m.Describe) -> m.Description:
        def if_asked(manifest: Manifest) -> Manifest | None:
            asked = request.manifests is None or manifest.digest in request.manifests
            return manifest if asked else None

        copies = [(b.describe(), if_asked(b.manifest)) for b in self._store.buffers if b.manifest]
        return m.Description(copies, agent.ucx_version())

    async def reserve(self, request: m.Reserve) -> tuple[str, str]:
        reserve = self._store.reserve
        buffer = await asyncio.to_thread(reserve, request.step, request.nbytes, request.drop)
        await self._release_removed()
        return buffer.id, str(buffer.folder / WEIGHTS_FILE)

    async def free(self, request: m.Free) -> dict[str, Any]:
        await asyncio.to_thread(self._store.free, request.drop)
        await self._release_removed()
        return {}

    async def commit(self, request: m.Commit) -> m.Committed:
        manifest = await self._manifests.resolve(request.manifest)
        return await asyncio.to_thread(self._commit, request, manifest)

    def _commit(self, request: m.Commit, manifest: Manifest) -> m.Committed:
        buffer = self._store.commit(request.id, manifest, request.chunks)
        self._store.abandon_before(request.id)
        layouts = [EngineLayout(*fields) for fields in request.layouts]
        if not buffer.complete:
            return m.Committed(buffer.describe(), [])
        image = buffer.memory.data
        checksums = [derive_proof(buffer.folder, manifest, x, image).exact for x in layouts]
        # Verified last, so that the checksums cannot be those of damaged bytes.
        damage = "" if request.chunks else self._store.verify(buffer, again=any(checksums))
        return m.Committed(buffer.describe(damage), checksums)

    async def verify(self, request: m.Verify) -> m.Copy:
        self._store.check_folder()
        buffer = self._store[request.id]
        return buffer.describe(await asyncio.to_thread(self._store.verify, buffer))

    async def receive(self, request: m.Receive) -> m.Copy:
        manifest, store = await self._manifests.resolve(request.manifest), self._store
        sender = ServerClient(self._http, request.sender_url, self._secret)
        count, listed = len(manifest.all_chunks), request.chunks
        in_range = isinstance(listed, str) or all(0 <= index < count for index in listed)
        if not in_range or request.wanted - manifest.all_chunks:
            raise RequestError(400, "`chunks` names a chunk that is not in `manifest`")

        def prepare() -> Buffer:
            step, nbytes = manifest.version.step, manifest.image.nbytes
            id = request.id or store.reserve(step, nbytes, request.drop, manifest).id
            store.free(set(request.drop) - {id})
            return store.commit(id, manifest, ())

        async with self._receiving:
            buffer = await asyncio.to_thread(prepare)
            await self._release_removed()
            no_memory = await asyncio.to_thread(store.allocate, buffer)
            if no_memory:
                return buffer.describe(no_memory)
            # A chunk that it holds is not verified again, so no sender may overwrite it.
            request.chunks = (request.wanted - buffer.chunks).hex()
            received = await self._transfer(request, manifest, buffer.memory, sender)
            await asyncio.to_thread(store.commit, buffer.id, manifest, received.chunks, True)
            return buffer.describe(received.problem, received.wire_bytes)

    async def register(self, request: m.Register) -> bool:
        buffer = self._store[request.id]
        return await self._sender.register(buffer.memory, buffer.ranges(), request.wait_s)

    async def send(self, request: m.Send) -> dict[str, Any]:
        if request.nixl != self._nixl:
            problem = f"the receiver has {request.nixl} and the sender {self._nixl or 'no NIXL'}"
            raise RequestError(412, f"{problem}: install the same version on every node")
        buffer = self._store[request.id]
        if buffer.manifest is None or buffer.manifest.digest != request.digest:
            raise UnknownBuffer(f"buffer {request.id} holds other weights")
        await self._sender.send(request, buffer.memory, buffer.ranges())
        return {}


class Manifests:
    """The manifests that the server has parsed, so that requests can name them by digest.

    Lives in one event loop, and parses in a thread. The methods raise RequestError.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._posted: list[Manifest] = []
        self._parsing = asyncio.Lock()

    async def add(self, digest: str, data: bytes) -> None:
        async with self._parsing:
            if self._find(digest) is None:
                manifest = await asyncio.to_thread(_parse_manifest, digest, data)
                self._posted = [manifest, *self._posted][:KEPT_MANIFESTS]

    async def resolve(self, named: Manifest | str) -> Manifest:
        """The manifest that a request contains or names."""
        if isinstance(named, Manifest):
            return await asyncio.to_thread(named.prepared)
        manifest = self._find(named)
        if manifest is None:
            async with self._parsing:  # it may be the one that is being parsed
                manifest = self._find(named)
        if manifest is None:
            raise RequestError(m.UNKNOWN_MANIFEST, f"manifest {named} was not posted")
        return manifest

    def _find(self, digest: str) -> Manifest | None:
        known = (*(buffer.manifest for buffer in self._store.buffers), *self._posted)
        return next((each for each in known if each is not None and each.digest == digest), None)


def _parse_manifest(digest: str, data: bytes) -> Manifest:
    try:
        return decode_manifest(data, "the body", digest)
    except WeightsInvalid as e:
        raise RequestError(400, str(e)) from e
