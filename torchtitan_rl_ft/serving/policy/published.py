"""Gives published weights a number, and makes them the version that engines must serve."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.published import common_dtype
from torchtitan_rl_ft.engines.pool import EnginePool
from torchtitan_rl_ft.engines.shared import Shared, Target
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.liveness.clock import Deadline
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.serving.policy.incoming import (
    Incoming,
    IncomingFolder,
    PublishLate,
    PublishRefused,
    incoming_uploads,
    prove_folder,
)
from torchtitan_rl_ft.serving.policy.versions import VersionStore
from torchtitan_rl_ft.serving.policy.weight_servers import WeightServers
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.image import Image
from torchtitan_rl_ft.weights.manifest import Manifest, WeightsInvalid
from torchtitan_rl_ft.weights.messages import Location, Published, PublishRequest
from torchtitan_rl_ft.weights.proof import EngineLayout, PendingProof, Proof
from torchtitan_rl_ft.weights.server.client import ServerError
from torchtitan_rl_ft.weights.transports.base import NumberedVersion, WeightsLost

Permit = Callable[[], None]
"""Raises if the sender of a publish no longer owns the session."""


class PublishedVersions:
    """Lives in one event loop. Raises VersionsCorrupt."""

    def __init__(self, shared: Shared, pool: EnginePool, servers: WeightServers | None) -> None:
        self._shared, self._pool, self._events = shared, pool, shared.events
        self._servers = servers
        if servers is not None:
            servers.in_use = self._in_use
        self._groups = [g for g in engine_groups(shared.rollout) if takes_versions(g)]
        self._store = VersionStore(shared.folder.weights)
        self._numbering = asyncio.Lock()
        self._moving = asyncio.Lock()
        self._tasks: set[asyncio.Task[NumberedVersion]] = set()
        self._image: Image | None = None  # of the version that was required last
        self._verified_senders: set[str | None] = set()
        """The job whose publish was verified last, if there is one."""

        self._restoring: NumberedVersion | None = None
        self._lost: int | None = None

    @property
    def current(self) -> NumberedVersion | None:
        """The version that engines must serve, or the one that is being restored."""
        target = self._pool.target
        return target.numbered if target is not None else self._restoring

    @property
    def awaits_publish(self) -> str | None:
        """Why the trainer has to repeat its last publish, or None."""
        damaged = self._pool.damaged
        if damaged is not None and damaged != self._lost:
            return f"damaged version {damaged}"
        return f"lost version {self._lost}" if self._lost is not None else None

    @property
    def dtype(self) -> str | None:
        """The dtype of all engines that take versions, if they are known to have the same."""
        external = bool(self._shared.rollout.external_urls)
        return common_dtype((layout.dtype for layout in self._layouts()), external=external)

    def locate(self, version: Version) -> Location | None:
        """Where these weights are. None while no weight server holds the newest ones; raises
        WeightsLost for older ones that are gone."""
        numbered = self._store.find(version)
        if numbered is not None and numbered.path:
            return Location(numbered.path)
        found = self._servers.locate(version) if self._servers is not None else None
        if found is None and (numbered is None or numbered != self._store.newest):
            raise WeightsLost(f"serving no longer has the weights of step {version.step}")
        return found

    def _in_use(self) -> list[str]:
        versions = [self.current, *(self._store.of(e.loading) for e in self._pool.engines)]
        return [numbered.manifest_digest for numbered in versions if numbered is not None]

    # Continuing after an earlier serving role or job ----------------------------------------

    async def open(self) -> None:
        """Restore the newest version if it is on disk. One in memory waits for `restore`."""
        self._restoring = self._store.newest
        if self._restoring is not None and self._restoring.path:
            await self.restore()

    async def restore(self) -> None:
        """Require the newest version of an earlier serving role again."""
        if (numbered := self._restoring) is None:
            return
        limit_s = self._shared.rollout.engine_start_timeout_s
        try:
            async with asyncio.timeout(limit_s), self._reread(numbered) as (manifest, proofs):
                if self._restoring is numbered:
                    self._check_shapes(manifest)
                    self._require(numbered, manifest, proofs)
        except (WeightsInvalid, ServerError, OSError) as e:
            if self._restoring is not numbered:
                return
            if numbered.path:
                self._restoring = None
            else:
                self._lost = numbered.number
            why = str(e) or f"it was not read within {limit_s:g} s"
            cause = f"version {numbered.number} of an earlier serving role cannot be used: {why}"
            ev.emit(self._events, ev.Warn, cause=cause, version=numbered.number)
            self._shared.changes.notify()

    @contextlib.asynccontextmanager
    async def _reread(
        self, numbered: NumberedVersion
    ) -> AsyncIterator[tuple[Manifest, list[Proof]]]:
        if numbered.path:
            manifest, proofs = await prove_folder(Path(numbered.path), self._layouts())
            if manifest.digest != numbered.manifest_digest:
                raise WeightsInvalid(f"{numbered.path} holds another policy")
            yield manifest, proofs
        elif self._servers is None:
            raise WeightsLost("it was only in memory, and this serving has no weight servers")
        else:
            manifest = await self._servers.inherited(numbered)
            with self._servers.publishing(manifest):
                yield manifest, await self._servers.prove(manifest, self._layouts())

    async def number_above(self, held: int) -> None:
        """Never assign a number that an adopted engine holds, even if `versions.json` was lost."""
        if held >= self._store.next:
            cause = (
                f"an adopted engine holds the unknown version {held}; numbering continues above it"
            )
            ev.emit(self._events, ev.Warn, cause=cause, version=held)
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
            self._store = store
            self._numbering = asyncio.Lock()
            self._shared.folder = folder

    def continue_above(self, earlier: RunFolder) -> None:
        """Like `move`, after the serving role that worked in `earlier` has died."""
        if earlier.path != self._shared.folder.path:
            self._store.raise_to(VersionStore(earlier.weights).next)

    # Publishing -----------------------------------------------------------------------------

    async def publish(self, request: PublishRequest, permit: Permit) -> Published:
        """See `PublishRequest`. Raises PublishRefused, PublishLate, and what `permit` raises."""
        deadline = Deadline(request.deadline_s)
        answer: asyncio.Future[NumberedVersion] = asyncio.get_running_loop().create_future()
        # A separate task, so that a file system that hangs does not block the caller. The task
        # continues after the deadline, and a repeated request finds its result.
        work = self._number_and_verify(request, permit, self._store, self._numbering, answer)
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_publish_done)
        await asyncio.wait(
            {task, answer}, timeout=request.deadline_s, return_when=asyncio.FIRST_COMPLETED
        )
        if not task.done() and not answer.done():
            raise PublishLate(
                f"step {request.step} is not published after {request.deadline_s:g} s: serving is "
                f"still waiting for {request.path or 'the weight servers'}"
            )
        numbered = task.result() if task.done() else answer.result()
        servers = None if request.path else self._servers
        if servers is not None and request.wait_relays == "all":
            await servers.wait_for_all(numbered.manifest_digest, deadline.left_s(0))
        number, pool = numbered.number, self._pool
        reached = {
            "none": lambda: True,
            "first": lambda: bool(pool.serving(number)),
            "all": lambda: self._shared.version > number or pool.all_current(number),
        }
        await self._shared.changes.wait_until(reached[request.wait], deadline.left_s(0))
        holders = servers.holders(numbered.manifest_digest) if servers is not None else None
        return Published(number, sorted(e.slot for e in pool.serving(number)), holders)

    def _on_publish_done(self, task: asyncio.Task[NumberedVersion]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            # The sender may have stopped waiting for the answer.
            ev.emit(self._events, ev.Warn, cause=f"not published: {error}")

    async def _number_and_verify(
        self,
        request: PublishRequest,
        permit: Permit,
        store: VersionStore,
        lock: asyncio.Lock,
        answer: asyncio.Future[NumberedVersion],
    ) -> NumberedVersion:
        """Sets `answer` only if the sender need not wait for the verification. The lock keeps
        versions in order: the next one gets no number until this one is verified."""

        def check_sender() -> None:
            permit()
            if store is not self._store:  # its numbers are no longer unique
                raise PublishRefused(
                    f"step {step} not published: another job has taken over serving"
                )

        async def assign_number() -> NumberedVersion:
            check_sender()
            known = store.find(request.version)
            numbered = await asyncio.to_thread(store.add, manifest, request.path)
            check_sender()
            if known is not None:
                cause = f"step {step} was version {known.number}; it is current again"
                ev.emit(self._events, ev.Warn, cause=cause, step=step, version=numbered.number)
            return numbered

        def announce(numbered: NumberedVersion, proofs: Sequence[Proof]) -> None:
            check_sender()
            self._verified_senders = {request.attempt}
            ev.emit(
                self._events,
                ev.Publish,
                step=step,
                version=numbered.number,
                path=incoming.path,
                proof=proofs[0].kind,
                transport=numbered.transport,
            )
            self._require(numbered, manifest, proofs)

        step = request.step
        if (numbered := self._already_current(request.version, store)) is not None:
            return numbered
        async with lock:
            if (numbered := self._already_current(request.version, store)) is not None:
                return numbered
            with self._incoming(request) as incoming:
                manifest = await incoming.manifest()
                self._check_manifest(manifest, request.version)
                # A job's first publish opens serving to it, so that version has to be current.
                if request.verify_later and self._verified_senders == {request.attempt}:
                    await incoming.accept()
                    numbered = await assign_number()
                    answer.set_result(numbered)
                    if request.wait_relays == "all" and self._will_be_exact(manifest):
                        pending = [PendingProof(manifest.model_digest) for _ in self._groups]
                        announce(numbered, pending)
                        await self._complete_proofs(incoming, numbered, pending)
                    else:
                        proofs = await self._verify_numbered(incoming, numbered)
                        announce(numbered, proofs)
                else:
                    proofs = await incoming.verify(self._layouts())
                    numbered = await assign_number()
                    announce(numbered, proofs)
            held = {v for e in self._pool.engines for v in (e.version, e.loading) if v is not None}
            await asyncio.to_thread(store.prune, held)
        return numbered

    def _incoming(self, request: PublishRequest) -> AbstractContextManager[Incoming]:
        """Raises PublishRefused."""
        if request.path:
            return contextlib.nullcontext(IncomingFolder(request))
        return incoming_uploads(request, self._servers)

    async def _verify_numbered(self, incoming: Incoming, numbered: NumberedVersion) -> list[Proof]:
        """The sender has its answer, so after a failure it is asked to publish again."""
        try:
            return await incoming.verify(self._layouts())
        except (PublishRefused, PublishLate):
            if numbered.number >= self._shared.version:  # else another job has published since
                self._lost = numbered.number
                self._verified_senders = set()  # if it fails again, the sender gets the error
                self._shared.changes.notify()
            raise

    def _will_be_exact(self, manifest: Manifest) -> bool:
        """Whether every engine gets an exact proof. No other would notice damaged bytes."""
        targets = (self._shared.targets.get(group.name) for group in self._groups)
        return (
            self._image is not None
            and manifest.image.layout_digest == self._image.layout_digest
            and not self._shared.rollout.external_urls
            and all(target and target.proof.kind == "exact" for target in targets)
        )

    async def _complete_proofs(
        self, incoming: Incoming, numbered: NumberedVersion, pending: list[PendingProof]
    ) -> None:
        try:
            proofs = await self._verify_numbered(incoming, numbered)
        except (PublishRefused, PublishLate) as e:
            for proof in pending:
                proof.end(None, str(e))
            raise
        for proof, derived in zip(pending, proofs, strict=True):
            proof.end(derived.exact)

    def _already_current(self, version: Version, store: VersionStore) -> NumberedVersion | None:
        known, target = store.find(version), self._pool.target
        if known is None or target is None or known != target.numbered:
            return None
        if known.number in (self._shared.damaged, self._lost):
            return None
        return known

    def _layouts(self) -> list[EngineLayout]:
        return [self._shared.commands.layout(group) for group in self._groups]

    def _check_manifest(self, manifest: Manifest, announced: Version) -> None:
        """Raises PublishRefused."""
        found = manifest.version
        if found != announced:
            raise PublishRefused(
                f"the manifest holds step {found.step} ({found.history_id}), "
                f"not {announced.step} ({announced.history_id})"
            )
        self._check_shapes(manifest)

    def _check_shapes(self, manifest: Manifest) -> None:
        """Every version must have the tensors of the first one, in any dtype: engines cast what
        they load. Raises PublishRefused."""
        if self._image is None or manifest.image.layout_digest == self._image.layout_digest:
            return
        shapes, known = _specs(manifest.image), _specs(self._image)
        for name in known.keys() | shapes.keys():
            if name not in known or name not in shapes or known[name][1] != shapes[name][1]:
                raise PublishRefused(
                    f"step {manifest.version.step} not published: tensor {name} is "
                    f"{shapes.get(name)}, in earlier versions {known.get(name)}"
                )

    def _require(
        self, numbered: NumberedVersion, manifest: Manifest, proofs: Sequence[Proof]
    ) -> None:
        self._restoring = self._lost = None
        self._image = manifest.image
        if self._servers is not None:
            self._servers.current = None if numbered.path else manifest
        target = self._pool.target
        if target is not None and target.numbered.version == numbered.version:
            for proof in proofs:  # the same weights in another dtype change no engine's checksums
                proof.model_digest = target.proof.model_digest
        pairs = zip(self._groups, proofs, strict=True)
        self._pool.require({group.name: Target(numbered, proof) for group, proof in pairs})


def _specs(image: Image) -> dict[str, tuple[str, list[int]]]:
    return {name: (t.dtype, t.shape) for name, t in image.tensors.items()}
