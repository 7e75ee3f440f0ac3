"""Gives published weights a version number, and makes them the version that engines must serve.

`POST /v1/publish` (serving/routes.py) calls `PublishedVersions.publish`. That verifies the weights
(incoming.py), numbers them (versions.py), and sets them as the engines' target. Each engine then
installs the target on its own (serving/engines/updates.py).

A *proof* (weights/proof.py) is the check of an engine's parameter checksums that it must pass
before it serves a version.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness.clock import Deadline
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.published import common_dtype
from torchtitan_rl_ft.serving.engines.pool import EnginePool
from torchtitan_rl_ft.serving.engines.shared import Shared, Target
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
from torchtitan_rl_ft.weights.image import Image
from torchtitan_rl_ft.weights.manifest import Manifest, WeightsInvalid
from torchtitan_rl_ft.weights.messages import Published, PublishRequest
from torchtitan_rl_ft.weights.proof import EngineLayout, PendingProof, Proof
from torchtitan_rl_ft.weights.server.client import ServerError
from torchtitan_rl_ft.weights.transports.base import NumberedVersion, WeightsLost

Permit = Callable[[], None]
"""A check that raises if the job that sent a publish no longer owns the serving session."""


class PublishedVersions:
    """Decides which version the engines must serve, across publishes and restarts of serving.

    Use it from one event loop only. The constructor raises VersionsCorrupt if the run's
    `versions.json` cannot be read.
    """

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
        self._image: Image | None = None
        """The tensor layout of the last version that engines had to serve. Later versions must have
        the same tensor names and shapes."""

        self._verified_senders: set[str | None] = set()
        """The id of the job that published the version that engines must serve. Only that job's
        publishes may be answered before they are verified. The set is empty before the first
        publish and after a failed verification. It is a set because None is a valid id."""

        self._restoring: NumberedVersion | None = None
        """The newest version of an earlier serving process, while it is being restored. It is reset
        once the engines have a version to serve."""

        self._lost: int | None = None
        """The number of the version that could not be restored from shared memory, or that failed
        its verification after it got that number. While it is set, serving asks the trainer to
        publish again. The next publish resets it."""

    @property
    def current(self) -> NumberedVersion | None:
        """The version that engines must serve, or the one that is being restored."""
        target = self._pool.target
        return target.numbered if target is not None else self._restoring

    @property
    def awaits_publish(self) -> str | None:
        """The reason why the trainer must publish its weights again, or None if it need not."""
        damaged = self._pool.damaged
        if damaged is not None and damaged != self._lost:
            return f"damaged version {damaged}"
        return f"lost version {self._lost}" if self._lost is not None else None

    @property
    def dtype(self) -> str | None:
        """The dtype that all engines of the policy share, or None if none is known."""
        external = bool(self._shared.rollout.external_urls)
        return common_dtype((layout.dtype for layout in self._layouts()), external=external)

    def _in_use(self) -> list[str]:
        """Return the manifest digests of the current version and of those that engines are loading,
        which the weight servers must keep."""
        versions = [self.current, *(self._store.of(e.loading) for e in self._pool.engines)]
        return [numbered.manifest_digest for numbered in versions if numbered is not None]

    # Continuing after an earlier serving role or job ----------------------------------------

    async def open(self) -> None:
        """Find the newest version of an earlier serving process, and restore it if it is on disk.

        A version in shared memory needs running weight servers, so serving calls `restore` for it
        after it has started them.
        """
        self._restoring = self._store.newest
        if self._restoring is not None and self._restoring.path:
            await self.restore()

    async def restore(self) -> None:
        """Verify the newest version of an earlier serving process, and have engines serve it again.

        Warn if it is damaged. One in shared memory normally ends with its job, and the trainer is
        asked to publish it again. A publish that completes meanwhile takes precedence.
        """
        numbered = self._restoring
        if numbered is None:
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
            if not isinstance(e, WeightsLost):
                why = str(e) or f"it was not read within {limit_s:g} s"
                cause = f"version {numbered.number} of an earlier serving role is unusable: {why}"
                ev.emit(self._events, ev.Warn, cause=cause, version=numbered.number)
            self._shared.changes.notify()

    @contextlib.asynccontextmanager
    async def _reread(
        self, numbered: NumberedVersion
    ) -> AsyncIterator[tuple[Manifest, list[Proof]]]:
        """Verify a version of an earlier serving process, and yield its manifest and each engine
        group's proof.

        The weight servers keep the version for the duration of the block.
        """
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
        """Keep new version numbers above `held`, the highest number among the engines that were
        adopted from an earlier serving process.

        This keeps the numbers unique even if `versions.json` was lost.
        """
        if held >= self._store.next:
            await asyncio.to_thread(self._store.raise_to, held + 1)

    async def move(self, folder: RunFolder) -> None:
        """Switch to the run folder of another job that takes over the session.

        New version numbers are above those of both run folders. This does not wait for a publish of
        the previous job that is still being read; that publish is refused when it needs a number.
        """
        async with self._moving:
            if folder.path == self._shared.folder.path:
                return
            store = await asyncio.to_thread(VersionStore, folder.weights)
            # A publish of the previous job may take another version number while `versions.json` is
            # written, so check again.
            while store.next < self._store.next:
                await asyncio.to_thread(store.raise_to, self._store.next)
            self._store = store
            self._numbering = asyncio.Lock()
            self._shared.folder = folder

    def continue_above(self, earlier: RunFolder) -> None:
        """Make new version numbers greater than those of the run folder `earlier`.

        This takes the place of `move` if the serving process that worked in `earlier` has died.
        """
        if earlier.path != self._shared.folder.path:
            self._store.raise_to(VersionStore(earlier.weights).next)

    # Publishing -----------------------------------------------------------------------------

    async def publish(self, request: PublishRequest, permit: Permit) -> Published:
        """Number the request's weights, make them the engines' target, and return the number.

        `PublishRequest` describes the options that decide how long this waits.

        Args:
            permit: Raises if the sender no longer owns the session. Its exception propagates.

        Raises:
            PublishRefused: The weights are invalid, or are not the ones that the request names.
            PublishLate: The weights got no number in time. The sender should repeat the request.
        """
        deadline = Deadline(request.deadline_s)
        answer: asyncio.Future[NumberedVersion] = asyncio.get_running_loop().create_future()
        # The work runs in its own task, so that a hanging file system cannot keep the sender from
        # getting an answer. The task continues after the deadline, and a repeated request finds its
        # result.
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
        holding = servers.holding(numbered.manifest_digest) if servers is not None else None
        return Published(number, sorted(e.slot for e in pool.serving(number)), holding)

    def _on_publish_done(self, task: asyncio.Task[NumberedVersion]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            # Report the error as an event, because the sender may have stopped waiting for it.
            ev.emit(self._events, ev.Warn, cause=f"not published: {error}")

    async def _number_and_verify(
        self,
        request: PublishRequest,
        permit: Permit,
        store: VersionStore,
        lock: asyncio.Lock,
        answer: asyncio.Future[NumberedVersion],
    ) -> NumberedVersion:
        """Verify and number the request's weights, and make them the engines' target.

        There are three possible orders:

        1. A job's first publish, or one without `verify_later`, is verified and then numbered.
        2. A later publish is numbered first, so that the trainer can continue. It becomes the
           target once it is verified.
        3. If generation is waiting for such a publish and all proofs are exact, it becomes the
           target before it is verified. Engines load it meanwhile, but serve it only afterwards.

        Args:
            store: The version numbers of the run folder in which the request arrived.
            lock: Keeps versions in order. The next one gets no number until this one is verified.
            answer: Gets the numbered version before its verification, in orders 2 and 3.
        """

        def check_sender() -> None:
            permit()
            # Serving has moved to another run folder, so a version number from the old folder's
            # store could collide with those of the new folder.
            if store is not self._store:
                raise PublishRefused(
                    f"step {step} not published: another job has taken over serving"
                )

        async def assign_number() -> NumberedVersion:
            check_sender()
            numbered = await asyncio.to_thread(store.add, manifest, request.path)
            check_sender()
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
        numbered = self._already_current(request.version, store)
        if numbered is not None:
            return numbered
        async with lock:
            numbered = self._already_current(request.version, store)
            if numbered is not None:
                return numbered
            with self._incoming(request) as incoming:
                manifest = await incoming.manifest()
                self._check_manifest(manifest, request.version)
                # Serving accepts a job's sample requests as soon as its first publish returns. The
                # engines must have been told to serve that version by then, so it cannot be
                # verified later.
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
        """Return a context manager for the request's weights, in a folder or in weight servers.

        Entering it raises PublishRefused if the request names no weights that serving can read.
        """
        if request.path:
            return contextlib.nullcontext(IncomingFolder(request))
        return incoming_uploads(request, self._servers)

    async def _verify_numbered(self, incoming: Incoming, numbered: NumberedVersion) -> list[Proof]:
        """Verify a version whose number has already been returned to its sender, and return the
        proofs.

        The sender cannot be given an error any more. So a failure marks the version as lost, which
        asks the trainer to publish it again.
        """
        try:
            return await incoming.verify(self._layouts())
        except (PublishRefused, PublishLate):
            # If another job has published a newer version since, this one is no longer needed.
            if numbered.number >= self._shared.version:
                self._lost = numbered.number
                # Verify the next publish before answering it, so that a second failure reaches the
                # sender as an error.
                self._verified_senders = set()
                self._shared.changes.notify()
            raise

    def _will_be_exact(self, manifest: Manifest) -> bool:
        """Return whether every engine will be checked against checksums derived from this version.

        Only then may engines load it before it is verified. The other kind of proof compares
        engines with each other, and would miss damaged bytes that all of them have loaded.
        """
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
        """Verify a version that engines are already loading, and give the `pending` proofs the
        checksums that those engines must report.

        If the verification fails, so do the proofs, and no engine serves the version.
        """
        try:
            proofs = await self._verify_numbered(incoming, numbered)
        except (PublishRefused, PublishLate) as e:
            for proof in pending:
                proof.end(None, str(e))
            raise
        for proof, derived in zip(pending, proofs, strict=True):
            proof.end(derived.exact)

    def _already_current(self, version: Version, store: VersionStore) -> NumberedVersion | None:
        """Return the version that engines must serve, if it is already `version` and is neither
        damaged nor lost. Otherwise return None."""
        known, target = store.find(version), self._pool.target
        if known is None or target is None or known != target.numbered:
            return None
        if known.number in (self._shared.damaged, self._lost):
            return None
        return known

    def _layouts(self) -> list[EngineLayout]:
        """Return the dtype and sharding of the engines in each group that serves the policy."""
        return [self._shared.commands.layout(group) for group in self._groups]

    def _check_manifest(self, manifest: Manifest, announced: Version) -> None:
        """Raise PublishRefused unless the manifest is that of the `announced` version, and has the
        same tensors as earlier versions."""
        found = manifest.version
        if found != announced:
            raise PublishRefused(
                f"the manifest holds step {found.step} ({found.history_id}), "
                f"not {announced.step} ({announced.history_id})"
            )
        self._check_shapes(manifest)

    def _check_shapes(self, manifest: Manifest) -> None:
        """Raise PublishRefused if tensor names or shapes differ from those of the last version.

        Their dtypes may differ, because engines cast what they load.
        """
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
        """Make `numbered` the version that engines must serve, with one proof (a check of parameter
        checksums) per engine group."""
        self._restoring = self._lost = None
        self._image = manifest.image
        if self._servers is not None:
            self._servers.current = None if numbered.path else manifest
        target = self._pool.target
        if target is not None and target.numbered.version == numbered.version:
            # The same weights were published again, perhaps in another dtype. Keep the old digest,
            # because a new one would make the proof expect the engines' checksums to change.
            for proof in proofs:
                proof.model_digest = target.proof.model_digest
        pairs = zip(self._groups, proofs, strict=True)
        self._pool.require({group.name: Target(numbered, proof) for group, proof in pairs})


def _specs(image: Image) -> dict[str, tuple[str, list[int]]]:
    return {name: (t.dtype, t.shape) for name, t in image.tensors.items()}
