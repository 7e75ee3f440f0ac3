"""Coordinates a session's weight servers, into which trainers write versions for engines to load.

    reserve   opens an *upload*, a file in shared memory, on each node of the publishing group
    commit    turns the written uploads into *copies*, each with some or all chunks of the version
    prove     verifies a complete copy, and derives the checksums that engines must report
    fetch     waits until an engine's own server has a complete copy (`NodeTransport`)

This code runs in the serving role; weights/server/ is the servers' own code. transfers.py copies
the chunks between servers, and server_sets.py decides which servers exist.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.concurrency.tasks import in_background
from torchtitan_rl_ft.base.liveness.clock import Deadline
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.serving.policy.local_copies import SKEW_S, Writing
from torchtitan_rl_ft.serving.policy.server_sets import HostServers, NodeServers
from torchtitan_rl_ft.serving.policy.transfers import RECHECK_S, Transfers, chunks_on
from torchtitan_rl_ft.serving.policy.weight_server import ServerSetup, WeightServer
from torchtitan_rl_ft.supervisor.launchers.base import Place
from torchtitan_rl_ft.weights.limits import scaled_s
from torchtitan_rl_ft.weights.manifest import Manifest
from torchtitan_rl_ft.weights.messages import (
    CopyRequest,
    PublishRequest,
    ReserveRequest,
    Upload,
)
from torchtitan_rl_ft.weights.proof import EngineLayout, Proof, plain_layouts, proofs_of
from torchtitan_rl_ft.weights.server.client import ServerError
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
"""The base time limit for a request that makes a weight server read a whole version.

`scaled_s` adds time for the version's size. The limit can be generous, because pings detect a
frozen server much earlier.
"""


class WeightServers:
    """All weight servers of a session, and the versions that they should hold.

    Copies are identified by the digest of their manifest, not by their step. So if two groups
    publish different bytes as the same version, their chunks are never mixed. Use this class from
    one event loop only.
    """

    def __init__(self, setup: ServerSetup, shared: Shared) -> None:
        self.setup = setup
        self._changes = shared.changes.scope()
        kind = HostServers if setup.plan is None else NodeServers
        self._set = kind(setup, shared, self._changes)
        self.all = self._set.all
        self.current: Manifest | None = None
        """The manifest of the version that engines must serve, or None if that is not in memory."""

        self.in_use: Callable[[], Iterable[str]] = tuple
        """Returns the manifest digests of versions that engines use, which must stay in memory."""

        self._publishing: list[Manifest] = []
        self._spreading: set[str] = set()
        """The digests of the versions that are being published and may already be transferred."""

        self._verifying: set[str] = set()
        """The digests of the versions that are numbered but not yet verified. `reserve` gives a
        trainer no memory for its next version until this set is empty."""

        self._transfers = Transfers(
            self.all, setup.weights, shared, self._changes, self.wanted, self.needed
        )
        self._local = self._transfers.local

    # Processes ------------------------------------------------------------------------------

    def adopt(self, kept: Iterable[Place]) -> list[Place]:
        """Take over the weight servers' places (their allocations on cluster nodes) from an earlier
        serving process, and with them the versions in their memory.

        Call this before `run`. Returns the places in `kept` that belong to no weight server.
        """
        return self._set.adopt(kept)

    async def run(self) -> None:
        """Keep the servers running and supplied with the wanted versions, until cancelled.

        Raises SidecarFailed if the servers cannot be kept running.
        """
        await self._set.run(self._transfers)

    def of_engine(self, slot: int) -> list[WeightServer]:
        """Return the weight server of each host on which the engine in `slot` runs."""
        return self._set.of_engine(slot)

    def retry_parked(self) -> None:
        """Restart at once the servers that were parked after repeated failures."""
        for server in self.all:
            server.policy.retry_now()

    def remove_memory(self) -> None:
        """Delete the session's shared memory on this host, once `run` has ended for good.

        The memory on other nodes is freed when the job releases its weight servers' allocations on
        those nodes.
        """
        shutil.rmtree(self.setup.memory, ignore_errors=True)
        remove_leftovers(self.setup.memory.parent)

    # Publishing -----------------------------------------------------------------------------

    def wanted(self) -> list[Manifest]:
        """Return the versions that servers with engines should hold, most urgent first.

        Versions that are being published come first, from the newest on, and then the current one.
        """
        wanted = [m for m in reversed(self._publishing) if m.digest in self._spreading]
        if self.current is not None:
            wanted.append(self.current)
        return wanted

    def needed(self, server: WeightServer) -> set[str]:
        """Return the manifest digests of all versions that `server` must keep in memory now."""
        sending = self._transfers.sending.items()
        moving = (t.manifest for receiver, t in sending if server in (receiver, t.sender))
        manifests = (*self.wanted(), *self._publishing, *moving)
        return {*self.in_use(), *(manifest.digest for manifest in manifests)}

    @contextlib.contextmanager
    def publishing(self, manifest: Manifest) -> Iterator[None]:
        """Keep a version in memory during the block, while it is published but not yet current.

        Its transfers begin only once `commit` has told the servers which chunks the trainer ranks
        wrote. Before that, a node could be sent chunks that its own ranks have already written.
        """
        self._publishing.append(manifest)
        try:
            yield
        finally:
            self._publishing.remove(manifest)
            if manifest not in self._publishing:
                self._spreading.discard(manifest.digest)
            self._verifying.discard(manifest.digest)
            self._changes.notify()

    def hold_back_uploads(self, manifest: Manifest) -> None:
        """Make `reserve` wait until the `publishing` block of this version ends.

        Until this version is verified, both it and the current one must stay in memory. A trainer
        that began to write the next version meanwhile would need memory for a third.
        """
        self._verifying.add(manifest.digest)

    async def reserve(self, request: ReserveRequest) -> list[Upload]:
        """Open an upload (a file in shared memory for the new version) on the weight server of each
        trainer rank's node, and return one entry per rank.

        Ranks on the same server share an upload. This can wait indefinitely, so the caller must set
        a timeout. Raises ServerError.
        """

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
        """Build the request for an upload, which also names the buffers that `server` may free."""
        drop = server.drop_except(self.needed(server)) + self._local.abandon(server)
        return Reserve(request.step, request.nbytes, drop)

    async def reserve_copy(self, request: ReserveRequest) -> list[Upload]:
        """Open a file in shared memory, in which a replica group other than the publisher writes
        the version for its own node.

        This saves the node a transfer. Return one entry per rank, or an empty list to decline. The
        offer is accepted only if all ranks are on one node, and that node has engines and would
        otherwise need a transfer.
        """
        local, step, hosts = self._local, request.step, set(request.hosts)
        server = next((s for s in self.all if hosts == {s.node} and s.has_engines), None)
        if server is None:
            return []
        # Wait for the publisher's reservation first. If the publisher is on this node too, no copy
        # is needed.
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
        """Make the file that a replica group has written after `reserve_copy` its node's copy of
        the version.

        If a transfer has replaced the upload meanwhile, the upload is discarded. Raises
        ServerError.
        """
        manifest, id = request.manifest, request.upload.id
        server = next((s for s in self.all if s.name == request.upload.server), None)
        if server is None:
            raise ServerError(f"there is no weight server {request.upload.server}")
        writing = self._local.writing.get(server)
        limit_s = scaled_s(WORK_LIMIT_S, manifest.nbytes)
        # This process does not know the upload, which an earlier serving process may have opened.
        # Free its memory.
        if writing is None and id not in server.copies:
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
        """Tell the servers which chunks the publishing ranks wrote, and return a proof per layout.

        Call this inside `publishing`. It returns once some server has a complete copy, which may
        first need transfers between servers. Raises ServerError or WeightsLost.
        """
        servers = {server.name: server for server in self.all}
        # A single server computes the engines' expected checksums within the commit request. With
        # several servers, that is left to a later request, so that transfers can run in the
        # meantime.
        at_once = layouts if len(self.all) == 1 else []
        self._local.publish_written(request.step)
        writers = {upload.server for upload, _ in request.uploads}
        unknown = writers - servers.keys()
        if unknown:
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

        # Let all commits finish even if one fails, so that serving records every copy that exists.
        commits = (commit_on(servers[name]) for name in sorted(writers))
        for answer in await asyncio.gather(*commits, return_exceptions=True):
            if isinstance(answer, BaseException):
                raise answer
            if answer.copy.complete and at_once == layouts:
                self._spreading.add(manifest.digest)
                return _proofs(manifest, layouts, answer)
        return await self.prove(manifest, layouts)

    async def prove(self, manifest: Manifest, layouts: Sequence[EngineLayout]) -> list[Proof]:
        """Wait for a server with a complete copy, and have it derive a proof (the checksums that
        engines must report) for each layout.

        That server also verifies the chunks that its own node's ranks wrote. This can wait
        indefinitely, so the caller must set a timeout. Raises ServerError or WeightsLost.
        """
        self._spreading.add(manifest.digest)
        while True:
            for server in list(self.all):
                copy = server.holds(manifest.digest) if server.responsive else None
                if copy is None:
                    continue
                try:
                    answer = await _commit(server, copy.id, manifest, [], layouts)
                except ServerError:
                    # This server will not come back, but another may have received the version.
                    if server.unavailable:
                        continue
                    raise
                server.record(answer.copy)
                if answer.copy.complete:
                    return _proofs(manifest, layouts, answer)
                self.check_not_lost(manifest, answer.copy.problem)
            self.check_not_lost(manifest)
            await self._changes.next(RECHECK_S)

    async def inherited(self, numbered: NumberedVersion) -> Manifest:
        """Fetch the manifest of a version that an earlier serving process left in memory.

        This waits for servers that are restarting, so the caller must set a timeout. Raises
        WeightsLost if no server has the version.
        """
        while True:
            copies: dict[WeightServer, Copy] = {}
            for server in self.all:
                copy = server.copy_of(numbered.manifest_digest)
                if copy:
                    copies[server] = copy
            if not copies and self._set.settled:
                raise WeightsLost(f"no weight server has {numbered.version}")
            for server, copy in copies.items():
                manifest = await server.manifest_of(copy)
                if manifest is not None:
                    return manifest
            await self._changes.next(RECHECK_S)

    # Who holds what -------------------------------------------------------------------------

    def check_not_lost(self, manifest: Manifest, why: str = "") -> None:
        """Raise WeightsLost, with the message `why` if given, if some chunk of the version is on no
        server.

        Nothing is raised while a server is restarting, because it may bring the chunk back.
        """
        if any(server.holds(manifest.digest) for server in self.all) or not self._set.settled:
            return
        if manifest.all_chunks - chunks_on(self.all, manifest):
            raise WeightsLost(why or f"no weight server has {manifest.version}")

    def is_coming(self, digest: str, server: WeightServer) -> bool:
        """Return whether `server` is receiving the version with this digest, or will try to."""
        transfer = self._transfers.running.get(server)
        coming = list(self.wanted())
        if transfer is not None:
            coming.append(transfer.manifest)
        return any(manifest.digest == digest for manifest in coming)

    def holding(self, digest: str) -> list[str]:
        """Return the names of the servers that have a complete copy of this version."""
        return [server.name for server in self.all if server.holds(digest)]

    def locate(self, version: Version) -> str:
        """Return the folder of a complete copy of `version`, or "" if there is none.

        Servers that answer their pings are preferred.
        """
        for server in sorted(self.all, key=lambda server: not server.responsive):
            for copy in reversed(server.copies.values()):
                if copy.complete and copy.version == version and server.client is not None:
                    return copy.path
        return ""

    async def wait_for_all(self, digest: str, deadline_s: float) -> None:
        """Wait until every server with engines holds the version, for at most `deadline_s` seconds.

        Do not wait for a server that is unresponsive, whose last transfer has failed, or that no
        longer tries to get this version.
        """

        def done(server: WeightServer) -> bool:
            failing = server.problem and server not in self._transfers.running
            stuck = failing or not server.responsive or not self.is_coming(digest, server)
            return bool(stuck or not server.has_engines or server.holds(digest))

        deadline = Deadline(deadline_s)
        while not all(map(done, self.all)) and not deadline.expired():
            await self._changes.next(RECHECK_S)

    def directory(self) -> dict[str, Any]:
        """Describe the wanted versions and each weight server, for `GET /v1/holders`."""
        wanted = [
            {
                **manifest.version.to_json(),
                "nbytes": manifest.image.nbytes,
                "relays": self.holding(manifest.digest),
            }
            for manifest in reversed(self.wanted())
        ]
        servers = [server.describe() | self._transfers.describe(server) for server in self.all]
        return {"wanted": wanted, "holders": servers}


async def _commit(
    server: WeightServer,
    id: str,
    manifest: Manifest,
    chunks: list[int],
    layouts: Sequence[EngineLayout],
) -> Committed:
    """Tell `server` that its buffer `id` holds `chunks`, and repeat that if the server restarts.

    If the copy is then complete, the answer has the checksums that engines must report for the
    `layouts`. With no `chunks`, the server also verifies the copy.
    """
    plain = [(x.dtype, x.ranks, x.on_cpu) for x in plain_layouts(layouts)]
    commit = Commit(id, manifest, chunks, plain)
    limit_s = scaled_s(WORK_LIMIT_S, manifest.nbytes)
    return await server.call_across_restarts(lambda: commit, Committed, limit_s)


def _proofs(manifest: Manifest, layouts: Sequence[EngineLayout], answer: Committed) -> list[Proof]:
    """Return a proof for each entry of `layouts`, from the checksums in a server's `answer`.

    Equal layouts share one proof object, so that their engines must all report the same checksums.
    """
    proofs = proofs_of(manifest, layouts, answer.checksums)
    return [proofs[layout] for layout in layouts]


class NodeTransport:
    """Provides versions to the engine in one slot, from the weight server on its node.

    This implements `WeightTransport`. A version that was published on disk is loaded from there.
    """

    def __init__(self, servers: WeightServers, slot: int) -> None:
        self._servers, self._slot = servers, slot

    async def fetch(self, numbered: NumberedVersion, deadline_s: float) -> Path:
        """Wait until the version has reached the engine's nodes, and return the folder to load.

        An engine that spans several nodes takes one path for all of them, but each node's copy has
        its own path. Such an engine gets a symbolic link that has the same name on each node.
        """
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
        """Hash the copies on the engine's nodes again, and raise if one of them is damaged.

        The error is TransportFailed if the damaged chunks can be fetched again from another server,
        and WeightsLost if no server has them.
        """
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
        """Wait until each of the engine's servers has a complete copy, and return those pairs.

        Raises VersionSuperseded if the version is no longer being transferred, WeightsLost if no
        server has it, and TransportFailed if it does not arrive within `limit_s`.
        """
        digest = numbered.manifest_digest
        deadline = Deadline(limit_s)
        while True:
            servers = self._servers.of_engine(self._slot)
            if not servers:
                raise TransportFailed("the engine's node was lost")
            copies: dict[WeightServer, Copy] = {}
            for server in servers:
                copy = server.holds(digest)
                if copy:
                    copies[server] = copy
            server = next((s for s in servers if s not in copies), None)
            if server is None:
                return list(copies.items())
            if not self._servers.is_coming(digest, server):
                raise VersionSuperseded(f"{numbered.version} is superseded")
            self._check_not_lost(numbered)
            # On a cluster, an engine can use only its own node's server, so waiting is pointless
            # while that server is parked after repeated failures.
            if server.node and server.policy.parked:
                raise TransportFailed(server.parked_reason)
            if deadline.expired():
                why = server.problem or ("it is still arriving" if server.client else "it is down")
                raise TransportFailed(
                    f"{server.name} did not get {numbered.version} within {limit_s:.3g} s: {why}"
                )
            await server.changes.next(RECHECK_S)

    def _check_not_lost(self, numbered: NumberedVersion, why: str = "") -> None:
        """Raise WeightsLost if `numbered` is current and one of its chunks is on no server."""
        current = self._servers.current
        if current is not None and current.digest == numbered.manifest_digest:
            self._servers.check_not_lost(current, why)
