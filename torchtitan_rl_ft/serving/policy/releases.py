"""Gives published weights a number, and makes them the version that engines must serve."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.engines.pool import EnginePool
from torchtitan_rl_ft.engines.shared import Shared, Target
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.serving.policy.versions import VersionStore
from torchtitan_rl_ft.serving.policy.weight_servers import WORK_LIMIT_S, WeightServers
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.manifest import Manifest, WeightsInvalid
from torchtitan_rl_ft.weights.messages import Published, PublishRequest
from torchtitan_rl_ft.weights.proof import EngineLayout, Proof, make_proofs
from torchtitan_rl_ft.weights.reading import read_in_thread
from torchtitan_rl_ft.weights.server.client import ServerError
from torchtitan_rl_ft.weights.transports.base import Release, WeightsLost

Permit = Callable[[], None]
"""Raises if the sender of a publish no longer owns the session."""


class PublishRefused(Exception):
    """The weights are not the announced ones, or belong to another model. Nothing has changed."""


class PublishLate(Exception):
    """The weights have no number yet. The sender should publish them again."""


class Releases:
    """Lives in one event loop. Raises VersionsCorrupt."""

    def __init__(self, shared: Shared, pool: EnginePool, servers: WeightServers | None) -> None:
        self._shared, self._pool, self._events = shared, pool, shared.events
        self._servers = servers
        if servers is not None:
            servers.in_use = self._in_use
        self._groups = [g for g in engine_groups(shared.rollout) if takes_versions(g)]
        self._store = VersionStore(shared.folder.weights)
        self._numbering, self._moving = asyncio.Lock(), asyncio.Lock()
        self._tasks: set[asyncio.Task[Release]] = set()
        self._shapes: dict[str, tuple[str, list[int]]] | None = None
        self._restoring: Release | None = None
        self._lost: int | None = None

    @property
    def current(self) -> Release | None:
        """The release that engines must serve, or the one that is being restored."""
        target = self._pool.target
        return target.release if target is not None else self._restoring

    @property
    def awaits_publish(self) -> str | None:
        """Why the trainer has to repeat its last publish, or None."""
        if (damaged := self._pool.damaged) is not None:
            return f"damaged version {damaged}"
        return f"lost version {self._lost}" if self._lost is not None else None

    def folder_of(self, weights: Version) -> Path | None:
        """Where these weights are. None while no weight server holds the newest ones; raises
        WeightsLost for older ones that are gone."""
        release = self._store.find(weights)
        if release is not None and release.path:
            return Path(release.path)
        folder = self._servers.folder_of(weights) if self._servers is not None else None
        if folder is None and (release is None or release != self._store.newest):
            raise WeightsLost(f"serving no longer has the weights of step {weights.step}")
        return folder

    def _in_use(self) -> list[str]:
        releases = [self.current, *(self._store.of(e.loading) for e in self._pool.engines)]
        return [release.manifest_digest for release in releases if release is not None]

    # Continuing after an earlier serving role or job ----------------------------------------

    async def open(self) -> None:
        """Restore the newest release if it is on disk. One in memory waits for `restore`."""
        self._restoring = self._store.newest
        if self._restoring is not None and self._restoring.path:
            await self.restore()

    async def restore(self) -> None:
        """Require the newest release of an earlier serving role again."""
        if (release := self._restoring) is None:
            return
        limit_s = self._shared.rollout.engine_start_timeout_s
        try:
            async with asyncio.timeout(limit_s), self._reread(release) as (manifest, proofs):
                if self._restoring is release:
                    self._check_shapes(manifest)
                    self._require(release, manifest, proofs)
        except (WeightsInvalid, ServerError, OSError) as e:
            if self._restoring is not release:
                return
            if release.path:
                self._restoring = None
            else:
                self._lost = release.version
            why = str(e) or f"it was not read within {limit_s:g} s"
            cause = f"version {release.version} of an earlier serving role cannot be used: {why}"
            self._events.emit(Kind.WARN, cause=cause, version=release.version)
            self._shared.changes.notify()

    @contextlib.asynccontextmanager
    async def _reread(self, release: Release) -> AsyncIterator[tuple[Manifest, list[Proof]]]:
        if release.path:
            manifest, proofs = await read_in_thread(self._prove, Path(release.path))
            if manifest.digest != release.manifest_digest:
                raise WeightsInvalid(f"{release.path} holds another policy")
            yield manifest, proofs
        elif self._servers is None:
            raise WeightsLost("it was only in memory, and this serving has no weight servers")
        else:
            manifest = await self._servers.inherited(release)
            with self._servers.publishing(manifest):
                yield manifest, await self._servers.prove(manifest, self._layouts())

    async def number_above(self, held: int) -> None:
        """Never assign a number that an adopted engine holds, even if `versions.json` was lost."""
        if held >= self._store.next:
            cause = (
                f"an adopted engine holds the unknown version {held}; numbering continues above it"
            )
            self._events.emit(Kind.WARN, cause=cause, version=held)
            await asyncio.to_thread(self._store.raise_to, held + 1)

    async def move(self, folder: RunFolder) -> None:
        """Continue in another job's run folder, with numbers above those of both. A publish of the
        previous job that is still being read is not awaited and gets no number."""
        async with self._moving:
            if folder.path == self._shared.folder.path:
                return
            store = await asyncio.to_thread(VersionStore, folder.weights)
            while store.next < self._store.next:  # it may grow meanwhile
                await asyncio.to_thread(store.raise_to, self._store.next)
            self._store, self._numbering, self._shared.folder = store, asyncio.Lock(), folder

    def continue_above(self, earlier: RunFolder) -> None:
        """Like `move`, after the serving role that worked in `earlier` has died."""
        if earlier.path != self._shared.folder.path:
            self._store.raise_to(VersionStore(earlier.weights).next)

    # Publishing -----------------------------------------------------------------------------

    async def publish(self, request: PublishRequest, permit: Permit) -> Published:
        """See `PublishRequest`. Raises PublishRefused, PublishLate, and what `permit` raises."""
        end_s = time.monotonic() + request.deadline_s
        # A separate task, so that a file system that hangs does not block the caller. The task
        # continues after the deadline, and a repeated request finds its result.
        task = asyncio.create_task(self._release(request, permit, self._store, self._numbering))
        self._tasks.add(task)
        task.add_done_callback(self._released)
        if not (await asyncio.wait({task}, timeout=request.deadline_s))[0]:
            raise PublishLate(
                f"step {request.step} is not published after {request.deadline_s:g} s: serving is "
                f"still waiting for {request.path or 'the weight servers'}"
            )
        release, servers = task.result(), None if request.path else self._servers
        if servers is not None and request.wait_relays == "all":
            await servers.wait_for_all(release.manifest_digest, end_s - time.monotonic())
        number, pool = release.version, self._pool
        reached = {
            "none": lambda: True,
            "first": lambda: bool(pool.serving(number)),
            "all": lambda: self._shared.version > number or pool.all_current(number),
        }
        await self._shared.changes.wait_until(reached[request.wait], end_s - time.monotonic())
        holders = servers.holders(release.manifest_digest) if servers is not None else None
        return Published(number, sorted(e.slot for e in pool.serving(number)), holders)

    def _released(self, task: asyncio.Task[Release]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._events.emit(Kind.WARN, cause=f"not published: {error}")  # its caller may be gone

    async def _release(
        self, request: PublishRequest, permit: Permit, store: VersionStore, lock: asyncio.Lock
    ) -> Release:
        def check_sender() -> None:
            permit()
            if store is not self._store:  # its numbers are no longer unique
                raise PublishRefused(f"step {step} not published: serving works for another job")

        step = request.step
        if (release := self._already_current(request.version, store)) is not None:
            return release
        async with lock:
            if (release := self._already_current(request.version, store)) is not None:
                return release
            read = self._read_folder if request.path else self._commit_uploads
            async with read(request) as (manifest, proofs, folder):
                check_sender()
                known = store.find(request.version)
                release = await asyncio.to_thread(store.add, manifest, request.path)
                check_sender()
                if known is not None:
                    cause = f"step {step} was version {known.version}; it is current again"
                    self._events.emit(Kind.WARN, cause=cause, step=step, version=release.version)
                self._events.emit(
                    Kind.PUBLISH,
                    step=step,
                    version=release.version,
                    path=str(folder),
                    proof=proofs[0].kind,
                    transport=release.transport,
                )
                self._require(release, manifest, proofs)
            held = {v for e in self._pool.engines for v in (e.version, e.loading) if v is not None}
            await asyncio.to_thread(store.prune, held)
        return release

    def _already_current(self, weights: Version, store: VersionStore) -> Release | None:
        known, target = store.find(weights), self._pool.target
        if known is None or target is None or known != target.release:
            return None
        return known if known.version != self._shared.damaged else None

    @contextlib.asynccontextmanager
    async def _read_folder(
        self, request: PublishRequest
    ) -> AsyncIterator[tuple[Manifest, list[Proof], Path | None]]:
        path = Path(request.path)
        try:
            manifest, proofs = await read_in_thread(self._prove, path)
        except (WeightsInvalid, OSError, ValueError) as e:
            raise PublishRefused(f"step {request.step} not published: {e}") from e
        if request.manifest_digest not in ("", manifest.digest):
            raise PublishRefused(f"{path} has a different manifest from {request.manifest_digest}")
        self._check_manifest(manifest, request.version)
        yield manifest, proofs, path

    @contextlib.asynccontextmanager
    async def _commit_uploads(
        self, request: PublishRequest
    ) -> AsyncIterator[tuple[Manifest, list[Proof], Path | None]]:
        servers, manifest, step = self._servers, request.manifest, request.step
        if servers is None:
            raise PublishRefused(
                f"step {step} not published: this serving has no weight servers "
                '(rollout.weight_transport = "disk"); publish a folder (path)'
            )
        if manifest is None:
            raise PublishRefused(f"step {step} not published: send a path or a manifest")
        self._check_manifest(manifest, request.version)
        with servers.publishing(manifest):
            try:
                async with asyncio.timeout(WORK_LIMIT_S):
                    proofs = await servers.commit(request, manifest, self._layouts())
            except (ServerError, WeightsLost, TimeoutError) as e:
                why = str(e) or f"the weight servers took longer than {WORK_LIMIT_S:g} s"
                raise PublishLate(f"step {step} not published yet: {why}") from e
            yield manifest, proofs, servers.folder_of(manifest.version)

    def _layouts(self) -> list[EngineLayout]:
        return [self._shared.commands.layout(group) for group in self._groups]

    def _prove(self, path: Path) -> tuple[Manifest, list[Proof]]:
        """The proof of a folder for each engine group. Groups with one layout share a proof. Reads
        all weights. Raises WeightsInvalid, OSError."""
        layouts = self._layouts()
        manifest, proofs = make_proofs(path, layouts)
        return manifest, [proofs[layout] for layout in layouts]

    def _check_manifest(self, manifest: Manifest, announced: Version) -> None:
        """Raises PublishRefused."""
        if (found := manifest.version) != announced:
            raise PublishRefused(
                f"the manifest holds step {found.step} ({found.history_id}), "
                f"not {announced.step} ({announced.history_id})"
            )
        self._check_shapes(manifest)

    def _check_shapes(self, manifest: Manifest) -> None:
        """Every release must have the tensors of the first one. Raises PublishRefused."""
        shapes = {name: (t.dtype, t.shape) for name, t in manifest.tensors.items()}
        self._shapes = self._shapes or shapes
        for name in self._shapes.keys() | shapes.keys():
            if self._shapes.get(name) != shapes.get(name):
                raise PublishRefused(
                    f"step {manifest.version.step} not published: tensor {name} is "
                    f"{shapes.get(name)}, in earlier versions {self._shapes.get(name)}"
                )

    def _require(self, release: Release, manifest: Manifest, proofs: list[Proof]) -> None:
        self._restoring = self._lost = None
        if self._servers is not None:
            self._servers.current = None if release.path else manifest
        pairs = zip(self._groups, proofs, strict=True)
        self._pool.require({group.name: Target(release, proof) for group, proof in pairs})
