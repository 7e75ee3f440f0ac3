"""The weight servers of a session: where trainers write a version and engines find it."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.concurrency.tasks import in_background
from torchtitan_rl_ft.engines.shared import Shared
from torchtitan_rl_ft.liveness.clock import Deadline
from torchtitan_rl_ft.serving.policy.local_copies import SKEW_S, Writing
from torchtitan_rl_ft.serving.policy.server_sets import HostServers, NodeServers
from torchtitan_rl_ft.serving.policy.transfers import RECHECK_S, Transfers, chunks_on
from torchtitan_rl_ft.serving.policy.weight_server import ServerSetup, WeightServer
from torchtitan_rl_ft.supervisor.launchers.base import Place
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.limits import scaled_s
from torchtitan_rl_ft.weights.manifest import Manifest
from torchtitan_rl_ft.weights.messages import (
    CopyRequest,
    Location,
    PublishRequest,
    ReserveRequest,
    Upload,
)
from torchtitan_rl_ft.weights.proof import EngineLayout, Proof, plain_layouts, proofs_of
from torchtitan_rl_ft.weights.server.client import ServerClient, ServerError
from torchtitan_rl_ft.weights.server.leftovers import LINKS, link, remove_leftovers
from torchtitan_rl_ft.weights.server.messages import Commit, Committed, Copy, Free, Reserve, Verify
from torchtitan_rl_ft.weights.transports.base import (
    NumberedVersion,
    TransportFailed,
    VersionSuperseded,
    WeightsLost,
)
from torchtitan_rl_ft.weights.transports.disk import DiskTransport

WORK_LIMIT_S = 600.0
"""For a request that reads a whole version, before it is scaled by the version's size. Pings detect
a frozen server much earlier."""


class WeightServers:
    """Lives in one event loop. Copies are identified by the digest of their manifest, so two groups
    that publish different bytes as the same version are never mixed."""

    def __init__(self, setup: ServerSetup, shared: Shared) -> None:
        self.setup = setup
        self._changes = shared.changes.scope()
        kind = HostServers if setup.plan is None else NodeServers
        self._set = kind(setup, shared, self._changes)
        self.all = self._set.all
        self.current: Manifest | None = None
        """The version that engines must serve, unless that is on disk."""

        self.in_use: Callable[[], Iterable[str]] = tuple
        """Returns further digests that must stay in memory."""

        self.recent: deque[Version] = deque(maxlen=16)
        """The versions of the latest publishes."""

        self._http = shared.http
        self._publishing: list[Manifest] = []
        self._kept: list[Manifest] = []
        self._spreading: set[str] = set()
        self._verifying: set[str] = set()
        self._transfers = Transfers(
            self.all, setup.weights, shared, self._changes, self.wanted, self.needed
        )
        self._local = self._transfers.local

    # Processes ------------------------------------------------------------------------------

    def adopt(self, kept: Iterable[Place]) -> list[Place]:
        """Before `run`: take over the places of an earlier serving role's servers, and with them
        their memory. Returns the other places."""
        return self._set.adopt(kept)

    async def run(self) -> None:
        """Keep the servers running and up to date until cancelled. Raises SidecarFailed."""
        await self._set.run(self._transfers)

    def of_engine(self, slot: int) -> list[WeightServer]:
        return self._set.of_engine(slot)

    def client(self, url: str) -> ServerClient:
        return ServerClient(self._http, url, self.setup.secret)

    def retry_parked(self) -> None:
        for server in self.all:
            server.policy.retry_now()

    def remove_memory(self) -> None:
        """Call this after `run` has ended for good. Another node's memory goes with its place."""
        shutil.rmtree(self.setup.memory, ignore_errors=True)
        remove_leftovers(self.setup.memory.parent)

    # Publishing -----------------------------------------------------------------------------

    def wanted(self) -> list[Manifest]:
        """What the engines' servers should hold, most urgent first."""
        wanted = [m for m in reversed(self._publishing) if m.digest in self._spreading]
        if self.current is not None:
            wanted.append(self.current)
        return wanted

    def needed(self) -> set[str]:
        """The digests that must stay in memory."""
        moving = (transfer.manifest for transfer in self._transfers.sending.values())
        manifests = (*self.wanted(), *self._kept, *self._publishing, *moving)
        return {*self.in_use(), *(manifest.digest for manifest in manifests)}

    @contextlib.contextmanager
    def publishing(self, manifest: Manifest) -> Iterator[None]:
        """Keep a version that is not current yet. Its transfers begin once its uploads are
        committed. Before that, a node could be sent what it already has."""
        self._publishing.append(manifest)
        self.recent.append(manifest.version)
        try:
            yield
        finally:
            self._publishing.remove(manifest)
            if manifest not in self._publishing:
                self._spreading.discard(manifest.digest)
            self._verifying.discard(manifest.digest)
            self._changes.notify()

    @contextlib.contextmanager
    def keeping(self, manifest: Manifest) -> Iterator[None]:
        """Keep the copies of a version whose publish has not begun."""
        self._kept.append(manifest)
        try:
            yield
        finally:
            self._kept.remove(manifest)

    def hold_back_uploads(self, manifest: Manifest) -> None:
        """Have `reserve` wait until `publishing` ends. The current version is needed until then, so
        a trainer that is faster than the proof would need memory for a third one."""
        self._verifying.add(manifest.digest)

    async def reserve(self, request: ReserveRequest) -> list[Upload]:
        """Open one upload on each rank's node. The caller bounds the wait. Raises ServerError."""

        async def reserve_on(server: WeightServer) -> Upload:
            id, file = await server.call_across_restarts(
                lambda: self._reservation(server, request),
                tuple[str, str],
                scaled_s(WORK_LIMIT_S, request.nbytes),
            )
            return Upload(server.name, id, file)

        await self._changes.wait_until(lambda: not self._verifying, math.inf)
        servers = self._set.of_ranks(request)
        distinct = list(set(servers))
        if self.setup.plan is not None:
            self._local.publish_begins(request.step, distinct)
            self._changes.notify()
        uploads = await asyncio.gather(*map(reserve_on, distinct))
        return [uploads[distinct.index(server)] for server in servers]

    def _reservation(self, server: WeightServer, request: ReserveRequest) -> Reserve:
        drop = server.drop_except(self.needed()) + self._local.abandon(server)
        return Reserve(request.step, request.nbytes, drop)

    async def reserve_copy(self, request: ReserveRequest) -> list[Upload]:
        """Like `reserve`, for a group that does not publish. Empty unless all its ranks are on one
        node, whose engines would otherwise need a transfer."""
        local, step, hosts = self._local, request.step, set(request.hosts)
        server = next((s for s in self.all if hosts == {s.node} and s.has_engines), None)
        if server is None:
            return []
        # The publisher goes first, because it may be on the same node.
        await self._changes.wait_until(lambda: local.step == step or not self._verifying, math.inf)
        await self._changes.wait_until(lambda: local.step == step, SKEW_S)
        local.offered[server] = step
        transfer = self._transfers.running.get(server)
        arriving = transfer is not None and transfer.manifest.version.step == step
        if arriving or not server.responsive or not local.lacks_writer(server, step):
            return []
        reservation = self._reservation(server, request)
        writing = local.writing[server] = Writing(step)
        try:
            limit_s = scaled_s(WORK_LIMIT_S, request.nbytes)
            writing.upload, file = await server.call(reservation, tuple[str, str], limit_s)
        finally:
            if not writing.upload:
                del local.writing[server]
        return [Upload(server.name, writing.upload, file)] * len(request.nodes)

    async def commit_copy(self, request: CopyRequest) -> None:
        """A copy that a transfer has replaced is dropped. Raises ServerError."""
        manifest, id = request.manifest, request.upload.id
        server = next((s for s in self.all if s.name == request.upload.server), None)
        if server is None:
            raise ServerError(f"there is no weight server {request.upload.server}")
        writing = self._local.writing.get(server)
        limit_s = scaled_s(WORK_LIMIT_S, manifest.nbytes)
        if writing is None and id not in server.copies:  # perhaps an earlier serving role's
            await server.call(Free([id]), dict, limit_s)
        if writing is None or writing.upload != id:
            return
        writing.upload = ""
        try:
            answer = await _commit(server, id, manifest, list(manifest.all_chunks), [])
            server.record(answer.copy, bytes_from={request.writer: manifest.nbytes})
        finally:
            del self._local.writing[server]

    async def commit(
        self, request: PublishRequest, manifest: Manifest, layouts: Sequence[EngineLayout]
    ) -> list[Proof]:
        """Commit a publish's uploads and derive the proof for each layout. Call it inside
        `publishing`. Raises ServerError, WeightsLost."""
        servers = {server.name: server for server in self.all}
        # A single server derives the proofs in the same request. With several, transfers should
        # run meanwhile.
        at_once = layouts if len(self.all) == 1 else []
        self._local.publish_written(request.step)
        writers = {upload.server for upload, _ in request.uploads}
        if unknown := writers - servers.keys():
            raise ServerError(f"there is no weight server {min(unknown)}")
        for server in self.all:
            has_it = server.name in writers or server.copy_of(manifest.digest)
            if server.has_engines and not has_it:
                in_background(server.send_manifest(manifest))

        async def commit_on(server: WeightServer) -> Committed:
            answers = []
            for upload, chunks in request.uploads:
                if upload.server == server.name:
                    answers.append(await _commit(server, upload.id, manifest, chunks, at_once))
                    written = {request.writer: manifest.bytes_in(chunks)}
                    server.record(answers[-1].copy, bytes_from=written)
            return answers[-1]

        # No failure ends the other commits, because each copy must be recorded.
        commits = (commit_on(servers[name]) for name in sorted(writers))
        for answer in await asyncio.gather(*commits, return_exceptions=True):
            if isinstance(answer, BaseException):
                raise answer
            if answer.copy.complete and at_once == layouts:
                self._spreading.add(manifest.digest)
                return _proofs(manifest, layouts, answer)
        return await self.prove(manifest, layouts)

    async def prove(self, manifest: Manifest, layouts: Sequence[EngineLayout]) -> list[Proof]:
        """Derive the proofs on the first server with a complete copy, which also verifies what its
        node's ranks wrote. The caller bounds the wait. Raises ServerError, WeightsLost."""
        self._spreading.add(manifest.digest)
        while True:
            for server in list(self.all):
                copy = server.holds(manifest.digest) if server.responsive else None
                if copy is None:
                    continue
                try:
                    answer = await _commit(server, copy.id, manifest, [], layouts)
                except ServerError:
                    if server.unavailable:  # another one may have received the version
                        continue
                    raise
                server.record(answer.copy)
                if answer.copy.complete:
                    return _proofs(manifest, layouts, answer)
                self.check_not_lost(manifest, answer.copy.problem)
            self.check_not_lost(manifest)
            await self._changes.next(RECHECK_S)

    async def inherited(self, numbered: NumberedVersion) -> Manifest:
        """The manifest of a version that an earlier serving role left in memory. The caller bounds
        the wait. Raises WeightsLost."""
        while True:
            copies: dict[WeightServer, Copy] = {}
            for server in self.all:
                if copy := server.copy_of(numbered.manifest_digest):
                    copies[server] = copy
            if not copies and self._set.settled:
                raise WeightsLost(f"no weight server has {numbered.version}")
            for server, copy in copies.items():
                if (manifest := await server.manifest_of(copy)) is not None:
                    return manifest
            await self._changes.next(RECHECK_S)

    # Who holds what -------------------------------------------------------------------------

    def check_not_lost(self, manifest: Manifest, why: str = "") -> None:
        """Raises WeightsLost if some chunk is on no server."""
        if any(server.holds(manifest.digest) for server in self.all) or not self._set.settled:
            return
        if manifest.all_chunks - chunks_on(self.all, manifest):
            raise WeightsLost(why or f"no weight server has {manifest.version}")

    def is_coming(self, digest: str, server: WeightServer) -> bool:
        """Whether `server` is receiving a version, or will try to."""
        transfer = self._transfers.running.get(server)
        coming = list(self.wanted())
        if transfer is not None:
            coming.append(transfer.manifest)
        return any(manifest.digest == digest for manifest in coming)

    def holders(self, digest: str) -> list[str]:
        return [server.name for server in self.all if server.holds(digest)]

    def locate(self, version: Version) -> Location | None:
        """A complete copy, if possible on a server that answers."""
        for server in sorted(self.all, key=lambda server: not server.responsive):
            for copy in reversed(server.copies.values()):
                if copy.complete and copy.version == version and server.client is not None:
                    url = server.client.url if server.node else ""
                    return Location(copy.path, server.node, url)
        return None

    async def wait_for_all(self, digest: str, deadline_s: float) -> None:
        """Until the engines' servers hold a version, except those that are down or failing."""

        def done(server: WeightServer) -> bool:
            failing = server.problem and server not in self._transfers.running
            stuck = failing or not server.responsive or not self.is_coming(digest, server)
            return bool(stuck or not server.has_engines or server.holds(digest))

        deadline = Deadline(deadline_s)
        while not all(map(done, self.all)) and not deadline.expired():
            await self._changes.next(RECHECK_S)

    def directory(self) -> dict[str, Any]:
        """The weight servers' part of `GET /v1/holders`."""
        wanted = [
            {
                **manifest.version.to_json(),
                "layout_digest": manifest.image.layout_digest,
                "nbytes": manifest.image.nbytes,
                "relays": self.holders(manifest.digest),
            }
            for manifest in reversed(self.wanted())
        ]
        holders = [server.describe() | self._transfers.describe(server) for server in self.all]
        return {"wanted": wanted, "holders": holders}


async def _commit(
    server: WeightServer,
    id: str,
    manifest: Manifest,
    chunks: list[int],
    layouts: Sequence[EngineLayout],
) -> Committed:
    plain = [(x.dtype, x.ranks, x.hash.__name__) for x in plain_layouts(layouts)]
    commit = Commit(id, manifest, chunks, plain, verify_once=True)
    limit_s = scaled_s(WORK_LIMIT_S, manifest.nbytes)
    return await server.call_across_restarts(lambda: commit, Committed, limit_s)


def _proofs(manifest: Manifest, layouts: Sequence[EngineLayout], answer: Committed) -> list[Proof]:
    """One per entry of `layouts`. Equal layouts share a proof, so their engines must agree."""
    proofs = proofs_of(manifest, layouts, answer.checksums)
    return [proofs[layout] for layout in layouts]


class NodeTransport:
    """The `WeightTransport` of the engine in a slot. Versions on disk are loaded from there."""

    def __init__(self, servers: WeightServers, slot: int) -> None:
        self._servers, self._slot = servers, slot

    async def fetch(self, numbered: NumberedVersion, deadline_s: float) -> Path:
        """An engine takes one path for all of its nodes, so on several it gets a link."""
        if numbered.path:
            return await DiskTransport().fetch(numbered, deadline_s)
        copies = await self._wait_for_copies(numbered, deadline_s)
        if len(copies) == 1:
            return Path(copies[0][1].path)
        path = self._servers.setup.memory / LINKS / f"engine-{self._slot}"
        try:
            links = (
                place.call(link, path, copy.path)
                for server, copy in copies
                for place in server.places
            )
            await asyncio.gather(*links)
        except OSError as e:
            raise TransportFailed(f"cannot create {path}: {e}") from e
        return path

    async def verify(self, numbered: NumberedVersion, deadline_s: float) -> None:
        """Damaged chunks are fetched again from another server, if there is one."""
        if numbered.path:
            return await DiskTransport().verify(numbered, deadline_s)
        for server, copy in await self._wait_for_copies(numbered, deadline_s):
            limit_s = scaled_s(WORK_LIMIT_S, copy.nbytes)
            try:
                copy = await server.call(Verify(copy.id), Copy, limit_s)
                server.record(copy)
            except ServerError as e:
                raise TransportFailed(str(e)) from e
            if not copy.complete:
                self._check_not_lost(numbered, copy.problem)
                raise TransportFailed(copy.problem)

    async def _wait_for_copies(
        self, numbered: NumberedVersion, limit_s: float
    ) -> list[tuple[WeightServer, Copy]]:
        digest = numbered.manifest_digest
        deadline = Deadline(limit_s)
        while True:
            servers = self._servers.of_engine(self._slot)
            if not servers:
                raise TransportFailed("the engine's node was lost")
            copies: dict[WeightServer, Copy] = {}
            for server in servers:
                if copy := server.holds(digest):
                    copies[server] = copy
            server = next((s for s in servers if s not in copies), None)
            if server is None:
                return list(copies.items())
            if not self._servers.is_coming(digest, server):
                raise VersionSuperseded(f"{numbered.version} is superseded")
            self._check_not_lost(numbered)
            if server.node and server.policy.parked:  # no other server can stand in
                raise TransportFailed(server.parked_reason)
            if deadline.expired():
                why = server.problem or ("it is still arriving" if server.client else "it is down")
                raise TransportFailed(
                    f"{server.name} did not get {numbered.version} within {limit_s:.3g} s: {why}"
                )
            await server.changes.next(RECHECK_S)

    def _check_not_lost(self, numbered: NumberedVersion, why: str = "") -> None:
        current = self._servers.current
        if current is not None and current.digest == numbered.manifest_digest:
            self._servers.check_not_lost(current, why)
