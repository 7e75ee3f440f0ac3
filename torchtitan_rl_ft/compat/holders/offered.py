"""Turns a publish of the holder API (docs/reference/routes.md), which names only a layout, into
one with a manifest. The holders' pieces become the manifest's chunks, and the manifest carries
their assets."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

from msgspec.structs import replace

from torchtitan_rl_ft.compat.holders.directory import HolderDirectory
from torchtitan_rl_ft.compat.holders.messages import Assets, Fetch, ListPieces, Pieces
from torchtitan_rl_ft.concurrency.tasks import in_background
from torchtitan_rl_ft.serving.policy.incoming import PublishLate, PublishRefused
from torchtitan_rl_ft.serving.policy.transfers import RECHECK_S
from torchtitan_rl_ft.serving.policy.weight_servers import WORK_LIMIT_S, WeightServers
from torchtitan_rl_ft.weights.folder import ASSET_FILES
from torchtitan_rl_ft.weights.image import Image, Range, clip, merge, subtract, total
from torchtitan_rl_ft.weights.limits import scaled_s
from torchtitan_rl_ft.weights.manifest import Chunk, Manifest
from torchtitan_rl_ft.weights.messages import PublishRequest
from torchtitan_rl_ft.weights.server.client import ServerClient, ServerError
from torchtitan_rl_ft.weights.server.messages import Commit, Committed, Copy, Free, Receive

logger = logging.getLogger(__name__)

ANSWER_S = 5.0

FAILED = (0, 500, 502, 503, 504)
"""The statuses of a request that has failed, as opposed to one for a route that is not served."""


@dataclass(frozen=True)
class HolderShare:
    """What one holder contributes. `id` is its buffer, if it is a weight server."""

    name: str
    url: str
    id: str
    chunks: list[Chunk]


@contextlib.asynccontextmanager
async def with_manifest(
    request: PublishRequest, directory: HolderDirectory | None
) -> AsyncIterator[PublishRequest]:
    """Wait until the weight servers have all offered bytes, and keep them there during the block.
    Other kinds of publish pass unchanged. Raises PublishRefused, PublishLate."""
    if directory is None or request.path or request.manifest or not request.layout_digest:
        yield request
        return
    offered, end_s = _Offered(request, directory), time.monotonic() + request.deadline_s
    with contextlib.ExitStack() as kept:
        try:
            manifest = await asyncio.wait_for(offered.collect(kept), request.deadline_s)
        except TimeoutError:
            raise PublishLate(f"step {request.step} not published yet: {offered.problem}") from None
        except ValueError as e:
            raise PublishRefused(f"step {request.step} not published: {e}") from e
        left_s = max(RECHECK_S, end_s - time.monotonic())
        yield replace(request, manifest=manifest, deadline_s=left_s)
    await _fetch(directory.servers, manifest, end_s)


async def _fetch(servers: WeightServers, manifest: Manifest, end_s: float) -> None:
    """Have the weight servers create a published version's folder `step-S-TOKEN8` (views.py).

    Wait until `end_s` for those that hold the version. The others create it when it arrives.
    """
    version, image, limit_s = (
        manifest.version,
        manifest.image,
        servers.setup.weights.fetch_timeout_s,
    )
    request = Fetch(version.step, version.token, image.layout_digest, image.nbytes, limit_s)

    async def fetch(name: str, client: ServerClient) -> None:
        try:
            await client.call(request, dict, limit_s + scaled_s(WORK_LIMIT_S, image.nbytes))
        except ServerError as e:
            logger.warning("%s has no folder step-S-TOKEN8 for %s: %s", name, version, e)

    holders, awaited = servers.holders(manifest.digest), []
    for server in servers.all:
        if server.client and (server.has_engines or server.name in holders):
            task = in_background(fetch(server.name, server.client))
            if server.responsive and server.name in holders:
                awaited.append(task)
    if awaited:
        await asyncio.wait(awaited, timeout=max(0.0, end_s - time.monotonic()))


def _differing(files: dict[str, bytes], model: Path) -> dict[str, bytes]:
    """The assets among `files` that the folder `model` lacks, or has with other content."""
    return {
        name: files[name]
        for name in ASSET_FILES
        if name in files
        and not ((model / name).exists() and (model / name).read_bytes() == files[name])
    }


class _Offered:
    def __init__(self, request: PublishRequest, directory: HolderDirectory) -> None:
        self._request, self._servers, self._directory = request, directory.servers, directory
        self._failed: list[str] = []
        self.problem = "its bytes are still arriving"

    async def collect(self, kept: contextlib.ExitStack) -> Manifest:
        """The caller bounds the wait. Raises ValueError."""
        while True:
            try:
                manifest, shares = await self._survey()
                kept.enter_context(self._servers.keeping(manifest))
                await asyncio.shield(self._commit(manifest, shares))  # each copy must be recorded
                return manifest
            except ServerError as e:
                self.problem = str(e)
                await asyncio.sleep(RECHECK_S)

    def _holders(self) -> dict[str, ServerClient]:
        """Weight servers first. A user's holder that has failed comes last."""
        found = self._directory.holding(self._request.version, self._request.layout_digest)
        reports = sorted((r for r, _ in found), key=lambda r: self._failed.count(r.name))
        own = {s.name: s.client for s in self._servers.all if s.client and s.responsive}
        return own | {report.name: self._servers.client(report.url) for report in reports}

    async def _survey(self) -> tuple[Manifest, list[HolderShare]]:
        """Take each byte from the first holder that has it. Raises ServerError, ValueError."""
        request, shares, problems = self._request, [], []
        missing: list[Range] = [(0, request.nbytes)]
        checksums: dict[Range, str] = {}
        for name, client in self._holders().items():
            try:
                held = await client.call(ListPieces(request.step, request.token), Pieces, ANSWER_S)
                image = Image.from_header(held.header)
                if (image.layout_digest, image.nbytes) != (request.layout_digest, request.nbytes):
                    raise ValueError(f"{name} holds it with another layout_digest or nbytes")
                if any(checksums.get(piece[:2], piece[2]) != piece[2] for piece in held.pieces):
                    raise ServerError("its bytes differ from those of another holder")
                taken = clip(merge(piece[:2] for piece in held.pieces), missing)
                chunks = await self._chunks(client, image, taken)
            except ServerError as e:
                problems.append(f"; {name}: {e}")
                continue
            checksums |= {piece[:2]: piece[2] for piece in held.pieces}
            shares += [HolderShare(name, client.url, held.id, chunks)] if chunks else []
            if not (missing := subtract(missing, [(0, len(image.header)), *taken])):
                chunks = [chunk for share in shares for chunk in share.chunks]
                manifest = Manifest.of_image(request.version, image, chunks)
                return replace(manifest, assets=await self._assets(shares)), shares
        raise ServerError(f"no holder offers {total(missing)} of its bytes{''.join(problems)}")

    async def _chunks(self, client: ServerClient, image: Image, ranges: list[Range]) -> list[Chunk]:
        """A piece may span tensors and a chunk may not, so neighbours are asked for separately."""
        request, parts, chunks = self._request, clip(image.ranges, ranges), []
        for half in (parts[::2], parts[1::2]):
            ask = ListPieces(request.step, request.token, half)
            answer = await client.call(ask, Pieces, scaled_s(ANSWER_S, total(half)))
            if merge(piece[:2] for piece in answer.pieces) != half:
                raise ServerError("it listed other pieces than it was asked for")
            chunks += [Chunk(a, b, image.tensor_at(a), digest) for a, b, digest in answer.pieces]
        return chunks

    async def _assets(self, shares: list[HolderShare]) -> dict[str, bytes]:
        """Take each asset from the first holder whose file is not the job's. Raises ServerError."""
        route = f"/v1/assets?{urlencode(self._request.version.to_json())}"
        limit_s, model = scaled_s(WORK_LIMIT_S, self._request.nbytes), self._servers.setup.model
        assets: dict[str, bytes] = {}
        for share in shares:
            try:
                answer = await self._servers.client(share.url).get(route, Assets, limit_s)
            except ServerError as e:
                if e.status not in FAILED:
                    continue  # a user's holder need not serve this route
                self._failed.append(share.name)
                raise ServerError(f"the assets of {share.name}: {e}") from e
            assets = await asyncio.to_thread(_differing, answer.files, model) | assets
        return assets

    async def _commit(self, manifest: Manifest, shares: list[HolderShare]) -> None:
        """One weight server receives the shares of all users' holders. Raises ServerError."""
        if not (servers := {s.name: s for s in self._servers.all if s.responsive}):
            raise ServerError("no weight server is running")
        index = {chunk: i for i, chunk in enumerate(manifest.chunks)}
        limit_s = scaled_s(WORK_LIMIT_S, manifest.nbytes)
        bytes_from = {share.name: total(c.range for c in share.chunks) for share in shares}
        for server in servers.values():
            await server.call(Free(server.drop_except(self._servers.needed())), dict, limit_s)
        server = next(iter(servers.values()))
        for share in shares:
            server, chunks = servers.get(share.name, server), [index[c] for c in share.chunks]
            if server.name == share.name:
                commit = Commit(share.id, manifest, chunks)
                copy = (await server.call(commit, Committed, limit_s)).copy
            else:
                id = partial.id if (partial := server.copy_of(manifest.digest)) else None
                receive = Receive(id, manifest, chunks, share.url, "", sender=share.name)
                copy = await server.call(receive, Copy, limit_s)
            server.record(copy, bytes_from=bytes_from)
            if copy.problem:
                self._failed.append(share.name)
                raise ServerError(f"{share.name}: {copy.problem}")
