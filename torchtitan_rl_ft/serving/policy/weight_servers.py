"""The weight servers of a session: where trainers write a version and engines find it."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.engines.shared import Shared
from torchtitan_rl_ft.serving.policy.transfers import RECHECK_S, Transfers
from torchtitan_rl_ft.serving.policy.weight_server import ServerSetup, WeightServer
from torchtitan_rl_ft.supervisor.restarts import Minimum
from torchtitan_rl_ft.supervisor.sidecar import SidecarFailed
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.limits import scaled_s
from torchtitan_rl_ft.weights.manifest import Manifest
from torchtitan_rl_ft.weights.messages import PublishRequest, ReserveRequest, Upload
from torchtitan_rl_ft.weights.proof import EngineLayout, Proof, plain_layouts, proofs_of
from torchtitan_rl_ft.weights.server.client import ServerError
from torchtitan_rl_ft.weights.server.leftovers import remove_leftovers
from torchtitan_rl_ft.weights.server.messages import Commit, Committed, Copy, Reserve, Verify
from torchtitan_rl_ft.weights.transports.base import (
    Release,
    ReleaseSuperseded,
    TransportFailed,
    WeightsLost,
)
from torchtitan_rl_ft.weights.transports.disk import DiskTransport

WORK_LIMIT_S = 600.0
"""For a request that reads a whole version, before it is scaled by the version's size. Pings detect
a frozen server much earlier."""


class WeightServersFailed(SidecarFailed):
    """All weight servers have been parked for `recovery.below_minimum_timeout_s`."""


class WeightServers:
    """Lives in one event loop. Copies are identified by the digest of their manifest, so two groups
    that publish different bytes as the same version are never mixed."""

    def __init__(self, setup: ServerSetup, shared: Shared) -> None:
        self.setup, self._shared = setup, shared
        self.all = [WeightServer(i, setup, shared) for i in range(setup.weights.holders)]
        self.current: Manifest | None = None
        """The version that engines must serve, unless that is on disk."""

        self.in_use: Callable[[], Iterable[str]] = tuple
        """Returns further digests that must stay in memory."""

        self._publishing: list[Manifest] = []
        self._uncommitted: list[Manifest] = []
        self._verifying: set[str] = set()
        self._transfers = Transfers(self.all, setup.weights, shared, self._wanted, self._needed)

    # Processes ------------------------------------------------------------------------------

    async def run(self) -> None:
        """Keep the servers running and up to date until cancelled. Raises SidecarFailed."""
        work = [self._require_one(), *(server.run() for server in self.all)]
        if len(self.all) > 1:
            work += [self._transfers.follow(server) for server in self.all]
        tasks = [asyncio.create_task(w) for w in work]
        try:
            await next(asyncio.as_completed(tasks))
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _require_one(self) -> None:
        changes, policies = self._shared.changes, [server.policy for server in self.all]
        while True:
            await changes.wait_until(lambda: not self._working, math.inf)
            minimum = Minimum(1, self._shared.parking.below_minimum_timeout_s)
            while not self._working:
                if minimum.expired(policies, time.monotonic()):
                    raise WeightServersFailed(
                        f"after {minimum.timeout_s:g} s (recovery.below_minimum_timeout_s), no "
                        f"weight server is left: {self.all[0].parked_reason}"
                    )
                await changes.next(RECHECK_S)

    @property
    def _working(self) -> list[WeightServer]:
        return [server for server in self.all if not server.policy.parked]

    def of_node(self, node: int) -> WeightServer:
        """The server of a node, or another one while that is parked."""
        own, working = self.all[node % len(self.all)], self._working
        return working[node % len(working)] if own.policy.parked and working else own

    def retry_parked(self) -> None:
        for server in self.all:
            server.policy.retry_now()

    def remove_memory(self) -> None:
        """Call this after `run` has ended for good."""
        shutil.rmtree(self.setup.memory, ignore_errors=True)
        remove_leftovers(self.setup.memory.parent)

    # Publishing -----------------------------------------------------------------------------

    def _wanted(self) -> list[Manifest]:
        spreading = (m for m in reversed(self._publishing) if m not in self._uncommitted)
        return [*spreading, *filter(None, [self.current])]

    def _needed(self) -> set[str]:
        moving = (transfer.manifest for transfer in self._transfers.running.values())
        manifests = (*self._wanted(), *self._uncommitted, *moving)
        return {*self.in_use(), *(manifest.digest for manifest in manifests)}

    @contextlib.contextmanager
    def publishing(self, manifest: Manifest) -> Iterator[None]:
        """Keep and spread a version that is not current yet."""
        self._publishing.append(manifest)
        try:
            yield
        finally:
            self._publishing.remove(manifest)
            self._verifying.discard(manifest.digest)
            self._shared.changes.notify()

    def hold_back_uploads(self, manifest: Manifest) -> None:
        """Have `reserve` wait until `publishing` ends. The current version is needed until then, so
        a trainer that is faster than the proof would need memory for a third one."""
        self._verifying.add(manifest.digest)

    async def reserve(self, request: ReserveRequest) -> list[Upload]:
        """Open one upload on each rank's node. The caller bounds the wait. Raises ServerError."""

        async def reserve_on(server: WeightServer) -> Upload:
            id, file = await server.call_across_restarts(
                lambda: Reserve(request.step, request.nbytes, server.drop_except(self._needed())),
                tuple[str, str],
                scaled_s(WORK_LIMIT_S, request.nbytes),
            )
            return Upload(server.name, id, file)

        await self._shared.changes.wait_until(lambda: not self._verifying, math.inf)
        servers = [self.of_node(node) for node in request.nodes]
        distinct = list(set(servers))
        uploads = await asyncio.gather(*map(reserve_on, distinct))
        return [uploads[distinct.index(server)] for server in servers]

    async def commit(
        self, request: PublishRequest, manifest: Manifest, layouts: Sequence[EngineLayout]
    ) -> list[Proof]:
        """Commit a publish's uploads and derive the proof for each layout. Call it inside
        `publishing`. Raises ServerError, WeightsLost."""
        servers = {server.name: server for server in self.all}
        # A single server derives the proofs in the same request. With several, transfers should
        # run meanwhile, but not before each upload is known: it would be fetched a second time.
        at_once = layouts if len(self.all) == 1 else []
        self._uncommitted.append(manifest)
        try:
            for upload, chunks in request.uploads:
                if (server := servers.get(upload.server)) is None:
                    raise ServerError(f"there is no weight server {upload.server}")
                answer = await self._commit(server, Commit(upload.id, manifest, chunks), at_once)
                server.record(answer.copy, bytes_from={request.writer: manifest.bytes_in(chunks)})
                if answer.copy.complete and at_once == layouts:
                    return _proofs(manifest, layouts, answer)
        finally:
            self._uncommitted.remove(manifest)
        return await self.prove(manifest, layouts)

    async def prove(self, manifest: Manifest, layouts: Sequence[EngineLayout]) -> list[Proof]:
        """Derive the proofs on the first server with a complete copy, which verifies it again. The
        caller bounds the wait. Raises ServerError, WeightsLost."""
        while True:
            for server in self.all:
                if server.responsive and (copy := server.holds(manifest.digest)):
                    answer = await self._commit(server, Commit(copy.id, manifest, []), layouts)
                    server.record(answer.copy)
                    if answer.copy.complete:
                        return _proofs(manifest, layouts, answer)
                    self.check_not_lost(manifest, answer.copy.problem)
            self.check_not_lost(manifest)
            await self._shared.changes.next(RECHECK_S)

    @staticmethod
    async def _commit(
        server: WeightServer, commit: Commit, layouts: Sequence[EngineLayout]
    ) -> Committed:
        commit.layouts = [(x.dtype, x.ranks, x.hash.__name__) for x in plain_layouts(layouts)]
        limit_s = scaled_s(WORK_LIMIT_S, commit.manifest.nbytes)
        return await server.call_across_restarts(lambda: commit, Committed, limit_s)

    async def inherited(self, release: Release) -> Manifest:
        """The manifest of a release that an earlier serving role left in memory. The caller bounds
        the wait. Raises WeightsLost."""
        digest = release.manifest_digest

        def find() -> Manifest | None:
            return next((s.inherited[digest] for s in self.all if digest in s.inherited), None)

        await self._shared.changes.wait_until(lambda: bool(find()) or self._all_up, math.inf)
        if (manifest := find()) is None:
            raise WeightsLost(f"no weight server has {release.weights}")
        return manifest

    # Who holds what -------------------------------------------------------------------------

    @property
    def _all_up(self) -> bool:
        """False while a server that is restarting may still bring copies back."""
        return bool(self._working) and all(server.client for server in self._working)

    def check_not_lost(self, manifest: Manifest, why: str = "") -> None:
        """Raises WeightsLost if some chunk is on no server."""
        held = {i for s in self.all for copy in s.copies_of(manifest.digest) for i in copy.chunks}
        if self._all_up and len(held) < len(manifest.chunks):
            raise WeightsLost(why or f"no weight server has {manifest.version}")

    def is_coming(self, digest: str, server: WeightServer) -> bool:
        """Whether `server` is receiving a version, or will try to."""
        transfer = self._transfers.running.get(server)
        coming = (*self._wanted(), *([transfer.manifest] if transfer else []))
        return any(manifest.digest == digest for manifest in coming)

    def holders(self, digest: str) -> list[str]:
        return [server.name for server in self.all if server.holds(digest)]

    def folder_of(self, version: Version) -> Path | None:
        copies = (c for s in self.all for c in reversed(s.copies.values()) if c.complete)
        return next((Path(copy.path) for copy in copies if copy.version == version), None)

    async def wait_for_all(self, digest: str, deadline_s: float) -> None:
        """Until every server holds a version, except those that are down or failing to get it."""

        def done(server: WeightServer) -> bool:
            failing = server.problem and server not in self._transfers.running
            stuck = failing or not server.responsive or not self.is_coming(digest, server)
            return bool(stuck or server.holds(digest))

        end_s = time.monotonic() + deadline_s
        while not all(map(done, self.all)) and time.monotonic() < end_s:
            await self._shared.changes.next(RECHECK_S)

    def directory(self) -> dict[str, Any]:
        """The answer of `GET /v1/holders`."""
        wanted = [
            {
                **manifest.version.to_json(),
                "layout_digest": manifest.image.layout_digest,
                "nbytes": manifest.image.nbytes,
                "relays": self.holders(manifest.digest),
            }
            for manifest in reversed(self._wanted())
        ]
        holders = [server.describe() | self._transfers.describe(server) for server in self.all]
        return {"wanted": wanted, "holders": holders}


def _proofs(manifest: Manifest, layouts: Sequence[EngineLayout], answer: Committed) -> list[Proof]:
    """One per entry of `layouts`. Equal layouts share a proof, so their engines must agree."""
    proofs = proofs_of(manifest.model_digest, layouts, answer.checksums)
    return [proofs[layout] for layout in layouts]


class NodeTransport:
    """The `WeightTransport` of one node's engines. Releases on disk are loaded from there."""

    def __init__(self, servers: WeightServers, node: int, shared: Shared) -> None:
        self._servers, self._node, self._changes = servers, node, shared.changes

    async def fetch(self, release: Release, deadline_s: float) -> Path:
        if release.path:
            return await DiskTransport().fetch(release, deadline_s)
        return Path((await self._wait_for_copy(release, deadline_s))[1].path)

    async def verify(self, release: Release, deadline_s: float) -> None:
        """Damaged chunks are fetched again from another server, if there is one."""
        if release.path:
            return await DiskTransport().verify(release, deadline_s)
        server, copy = await self._wait_for_copy(release, deadline_s)
        limit_s = scaled_s(WORK_LIMIT_S, copy.nbytes)
        try:
            server.record(copy := await server.call(Verify(copy.id), Copy, limit_s))
        except ServerError as e:
            raise TransportFailed(str(e)) from e
        if not copy.complete:
            self._check_not_lost(release, copy.problem)
            raise TransportFailed(copy.problem)

    async def _wait_for_copy(self, release: Release, limit_s: float) -> tuple[WeightServer, Copy]:
        digest, end_s = release.manifest_digest, time.monotonic() + limit_s
        while True:
            server = self._servers.of_node(self._node)
            if copy := server.holds(digest):
                return server, copy
            if not self._servers.is_coming(digest, server):
                raise ReleaseSuperseded(f"{release.weights} is superseded")
            self._check_not_lost(release)
            if time.monotonic() >= end_s:
                why = server.problem or ("it is still arriving" if server.client else "it is down")
                raise TransportFailed(
                    f"{server.name} did not get {release.weights} within {limit_s:.3g} s: {why}"
                )
            await self._changes.next(RECHECK_S)

    def _check_not_lost(self, release: Release, why: str = "") -> None:
        current = self._servers.current
        if current is not None and current.digest == release.manifest_digest:
            self._servers.check_not_lost(current, why)
