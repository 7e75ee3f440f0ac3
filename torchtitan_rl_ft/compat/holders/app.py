"""Adds the routes of the holder API (docs/reference/routes.md) to a weight server."""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import aiohttp
import msgspec
import psutil
from aiohttp import web

from torchtitan_rl_ft.compat.holders import messages as h
from torchtitan_rl_ft.compat.holders import views
from torchtitan_rl_ft.rpc.server import RequestError, read_query
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.folder import ASSET_FILES, copy_assets
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE, Image, Range, clip, merge, subtract, total
from torchtitan_rl_ft.weights.manifest import CHUNK_BYTES, MANIFEST_FILE, Chunk, Manifest
from torchtitan_rl_ft.weights.server import messages as m
from torchtitan_rl_ft.weights.server.app import WeightServerApp
from torchtitan_rl_ft.weights.server.launch import ServerSettings
from torchtitan_rl_ft.weights.server.store import Buffer

POLL_S = 0.02
MAX_STALL_S = 60.0


@dataclass
class Content:
    """What a buffer holds of a version. The header counts as a chunk, and tensors are not named."""

    version: Version
    image: Image
    chunks: list[Chunk] = field(default_factory=list)

    @property
    def ranges(self) -> list[Range]:
        return merge(chunk.range for chunk in self.chunks)

    def pieces(self, ranges: list[Range]) -> list[Range]:
        """`ranges`, cut at the chunks. Raises RequestError."""
        if lacking := subtract(checked(ranges, self.image), self.ranges):
            raise RequestError(400, f"bytes {lacking[0]} of {self.version} are not held here")
        return clip(sorted(chunk.range for chunk in self.chunks), ranges)

    def to_json(self) -> dict[str, Any]:
        layout = {"layout_digest": self.image.layout_digest, "nbytes": self.image.nbytes}
        return self.version.to_json() | layout | {"whole": total(self.ranges) == self.image.nbytes}


def checked(ranges: list[Range], image: Image) -> list[Range]:
    """Raises RequestError."""
    for start, end in ranges:
        if not 0 <= start < end <= image.nbytes:
            raise RequestError(400, f"[{start}, {end}) is not a range of {image.nbytes} bytes")
    return ranges


def _header_chunk(image: Image) -> Chunk:
    return Chunk.of(memoryview(image.header), 0, len(image.header), "")


class HolderApp(WeightServerApp):
    def __init__(self, settings: ServerSettings, secret: str, http: aiohttp.ClientSession) -> None:
        super().__init__(settings, secret, http)
        self._offers: WeakKeyDictionary[Buffer, Content] = WeakKeyDictionary()
        self._hashed: WeakKeyDictionary[Buffer, Manifest] = WeakKeyDictionary()
        self._writing, self._hashing = asyncio.Lock(), asyncio.Lock()
        self._handlers |= {
            h.ReserveImage: self.reserve_image,
            h.Offer: self.offer,
            h.Fetch: self.fetch,
            h.ListPieces: self.pieces,
            h.Push: self.push,
        }

    def routes(self) -> list[web.RouteDef]:
        gets = [web.get("/v1/assets", self.assets), web.get("/v1/status", self.status)]
        return [*super().routes(), *gets]

    def _decode(self, kind: Any, body: bytes) -> Any:
        if kind.route == m.Reserve.route:  # both APIs have this route
            kind = h.ReserveImage if "header" in msgspec.json.decode(body, type=dict) else m.Reserve
        return super()._decode(kind, body)

    def _contents(self) -> dict[Buffer, Content]:
        """Of copies and of reserved images, newest first."""
        found = {}
        for buffer in reversed(self._store.buffers):
            if manifest := buffer.manifest:
                chunks = [manifest.chunks[i] for i in buffer.chunks]
                header = [_header_chunk(manifest.image)] if buffer.complete else []
                found[buffer] = Content(manifest.version, manifest.image, header + chunks)
            elif buffer in self._offers:
                found[buffer] = self._offers[buffer]
        return found

    def _find(self, version: Version) -> tuple[Buffer, Content]:
        """A complete copy, or else the newest buffer of the version. Raises RequestError."""
        held = [(b, c) for b, c in self._contents().items() if c.version == version and c.chunks]
        if not held:
            raise RequestError(404, f"{version} is not held here")
        return max(held, key=lambda pair: pair[0].complete)

    # Writing a version ----------------------------------------------------------------------

    async def reserve_image(self, request: h.ReserveImage) -> dict[str, Any]:
        """All ranks that ask for a version get the same upload."""
        try:
            image = Image.from_header(request.header)
        except ValueError as e:
            raise RequestError(400, str(e)) from e
        async with self._writing:
            for buffer, content in self._contents().items():
                same = (content.version, content.image.header) == (request.version, image.header)
                if same and buffer.manifest is None:
                    break
            else:
                buffer = await asyncio.to_thread(self._store.reserve_shared, request.step, image)
                self._offers[buffer] = Content(request.version, image)
        return {"file": str(buffer.folder / WEIGHTS_FILE)}

    async def offer(self, request: h.Offer) -> dict[str, Any]:
        buffer = self._store[Path(request.file).parent.name]
        if (content := self._offers.get(buffer)) is None or content.version != request.version:
            raise RequestError(404, f"{request.file} is not reserved for {request.version}")

        def register() -> None:
            written = subtract(checked(request.ranges, content.image), content.ranges)
            if request.assets and buffer.manifest is None:
                copy_assets(Path(request.assets), buffer.folder)
            content.chunks = (content.chunks or [_header_chunk(content.image)]) + [
                Chunk.of(buffer.memory.data, at, min(at + CHUNK_BYTES, end), "")
                for start, end in clip(content.image.ranges, written)
                for at in range(start, end, CHUNK_BYTES)
            ]

        async with self._writing:
            await asyncio.to_thread(register)
        return {"known": True}  # serving asks every weight server when the version is published

    # Reading a version ----------------------------------------------------------------------

    async def fetch(self, request: h.Fetch) -> dict[str, Any]:
        """Serving starts the transfers of a published version, so this only waits for them."""
        version, end_s = request.version, time.monotonic() + request.timeout_s
        while True:
            copies = [
                b for b in self._store.buffers if b.manifest and b.manifest.version == version
            ]
            if buffer := next((b for b in reversed(copies) if b.complete), None):
                break
            if copies and copies[-1].no_memory:
                raise RequestError(507, copies[-1].no_memory)
            if time.monotonic() >= end_s:
                raise RequestError(502, f"{version} did not arrive within {request.timeout_s:g} s")
            await asyncio.sleep(POLL_S)
        assert buffer.manifest is not None
        held = buffer.manifest.image.layout_digest, buffer.manifest.image.nbytes
        if held != (request.layout_digest, request.nbytes):
            raise RequestError(422, f"{version} has the layout and size {held}")
        path, digest = await self._folder(buffer, request.manifest_digest)
        written_here = buffer.manifest.nbytes - buffer.bytes_from.total()
        return {
            "path": str(path),
            "manifest_digest": digest,
            "seconds": buffer.transfer_s,
            "bytes_from": dict(buffer.bytes_from + Counter({self._settings.name: written_here})),
        }

    async def _folder(self, buffer: Buffer, digest: str | None) -> tuple[Path, str]:
        """Return a folder of a complete copy whose manifest has `digest`, and that digest.

        Clients know the manifest with XXH3 checksums, with sha256, or with both, which is the
        default. Raises RequestError, UnknownBuffer, OSError.
        """
        own = buffer.manifest
        assert own is not None
        if digest == own.digest and not own.assets:
            return buffer.folder, own.digest
        both = await self._with_sha256(buffer)

        def make() -> tuple[Path, str]:
            forms = {form.digest: form for form in (own, views.without_xxh3(both), both)}
            if (asked := forms.get(digest or both.digest)) is None:
                raise RequestError(422, f"{own.version} has the manifests {list(forms)}")
            with self._store.holding(buffer.id):
                views.link_view(self._store.folder, own.version, views.make_view(buffer, both))
                return views.make_view(buffer, asked), asked.digest

        return await asyncio.to_thread(make)

    async def _with_sha256(self, buffer: Buffer) -> Manifest:
        """Hash a complete copy, at most once. Raises RequestError."""
        assert buffer.manifest is not None
        async with self._hashing:
            if buffer not in self._hashed:
                copy = buffer.manifest, buffer.memory.data
                self._hashed[buffer] = await asyncio.to_thread(views.with_sha256, *copy)
            return self._hashed[buffer]

    async def pieces(self, request: h.ListPieces) -> h.Pieces:
        """A whole chunk has its writer's checksum, so that a receiver notices later damage."""
        buffer, content = self._find(request.version)
        parts = content.pieces(content.ranges if request.ranges is None else request.ranges)
        known = {chunk.range: chunk for chunk in content.chunks if chunk.is_xxh3}

        def piece(part: Range) -> h.Piece:
            return *part, (known.get(part) or Chunk.of(buffer.memory.data, *part, "")).checksum

        pieces = await asyncio.to_thread(lambda: [piece(part) for part in parts])
        return h.Pieces(content.image.header, pieces, buffer.id)

    async def push(self, request: h.Push) -> dict[str, Any]:
        buffer, content = self._find(request.version)
        image, parts = content.image, content.pieces(request.ranges)
        if request.layout_digest != image.layout_digest:
            raise RequestError(412, f"{request.version} has layout_digest {image.layout_digest}")
        if request.nbytes != image.nbytes:
            raise RequestError(400, f"the image has {image.nbytes} bytes, not {request.nbytes}")
        self._require_nixl(request.nixl)
        if self._sender.busy:
            raise RequestError(409, "another push is in progress")
        pieces = [(f"{start}-{end}", start, end) for start, end in parts]
        send = m.Send(buffer.id, "", pieces, request.agent, request.address, request.nixl)
        send.stall_timeout_s = min(request.stall_timeout_s, MAX_STALL_S)
        await self._sender.send(send, buffer.memory, content.ranges)
        return {"bytes": total(parts)}

    async def assets(self, request: web.Request) -> web.Response:
        """The manifest has a sha256 for each tensor, as in a policy folder on disk."""
        buffer, _ = self._find(read_query(request, Version))
        hashed = await self._with_sha256(buffer) if buffer.complete else None

        def read() -> h.Assets:
            paths = (buffer.folder / name for name in ASSET_FILES)
            with self._store.holding(buffer.id):
                files = {path.name: path.read_bytes() for path in paths if path.exists()}
            if buffer.manifest:
                files |= buffer.manifest.assets
            if hashed:
                files[MANIFEST_FILE] = views.without_xxh3(hashed).to_bytes()
            return h.Assets(files)

        return web.json_response(msgspec.to_builtins(await asyncio.to_thread(read)))

    async def status(self, _: web.Request) -> web.Response:
        process, receiver = psutil.Process(), self._receiver
        memory = process.memory_info()
        status = {
            "name": self._settings.name,
            "kind": "relay",
            "nixl": self._nixl,
            "held": [c.to_json() for c in reversed(self._contents().values()) if c.chunks],
            "pushes": self._sender.counts,
            "fetches": receiver.counts,
            "receiver": {"open": int(self._receiving.locked()), "agent_ahead": receiver.has_agent},
            "process": {
                "pid": os.getpid(),
                "descriptors": process.num_fds(),
                "threads": process.num_threads(),
                "rss_bytes": memory.rss,
                "private_bytes": memory.rss - memory.shared,
            },
        }
        return web.json_response(status)
