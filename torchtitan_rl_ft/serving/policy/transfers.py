"""Schedules the transfers that copy each version between weight servers, at most once to each node.

This code runs in the serving role. The bytes move directly between the servers
(weights/server/), as patches or with NIXL.

A server sends to one receiver at a time, and every receiver then becomes a sender. N servers thus
have a version after about log2(N) transfer times. A version whose shards were written on several
nodes is assembled in the same way: a receiver asks one server after another for the chunks that it
lacks. A pull of patches has no time limit, so after `weights.fetch_timeout_s` its sender also takes
the next receiver.

Allocating a new buffer and registering it with NIXL can take minutes, and must not hold up other
nodes. So a receiver first prepares its buffer without occupying a sender, and it prefers senders
whose own buffers are registered.

Normally only nodes with engines receive a version. If such a node cannot reach any server that
holds the version, all servers receive it, which offers that node a *detour*. A node receives
nothing if its own replica group writes the version (local_copies.py).
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.concurrency.repeats import doubled
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.serving.policy.local_copies import LocalCopies
from torchtitan_rl_ft.serving.policy.weight_server import WeightServer
from torchtitan_rl_ft.weights.chunk_set import ChunkSet
from torchtitan_rl_ft.weights.limits import REGISTER_S, scaled_s
from torchtitan_rl_ft.weights.manifest import Manifest
from torchtitan_rl_ft.weights.server.client import ServerError
from torchtitan_rl_ft.weights.server.messages import MISMATCH, REGISTERING, Copy, Receive, Verify

RECHECK_S = 0.25
"""How often waiting tasks poll for changes that send no notification, such as the end of a backoff
or a server that stops answering."""

FIRST_BACKOFF_S, MAX_BACKOFF_S = 0.5, 30.0
"""The first and the longest wait before two servers retry a transfer that has failed."""

ANSWER_S = 30.0
"""The time that a receiver gets to allocate memory and to answer, on top of
`weights.fetch_timeout_s` and the time for registering its buffer with NIXL. `scaled_s` adds time
for the version's size."""


@dataclass(frozen=True)
class Transfer:
    """One request to a receiver, to get `chunks` from the buffer `source_id` of `sender`."""

    manifest: Manifest
    sender: WeightServer
    source_id: str
    chunks: ChunkSet
    """The chunks to send. An empty set means that the receiver only prepares its buffer."""

    began_s: float = field(default_factory=clock.now)


@dataclass(frozen=True)
class Failure:
    """The consecutive failures of transfers from one server to another: their `count`, and the time
    `at_s` of the latest."""

    at_s: float = 0.0
    count: int = 0

    @property
    def active(self) -> bool:
        """Whether the backoff, which doubles with each failure, is still running."""
        return clock.now() < self.at_s + doubled(FIRST_BACKOFF_S, self.count - 1, MAX_BACKOFF_S)

    def repeated(self) -> Failure:
        """Return this record with one more failure, which has happened now."""
        return Failure(clock.now(), self.count + 1)


class Transfers:
    """Decides which weight server sends which chunks to which other, and starts those transfers.

    Args:
        servers: All weight servers. The caller may add and remove entries at any time.
        wanted: Returns the versions that servers with engines should hold, most urgent first.
        needed: Returns the manifest digests of the versions that a server must keep.
    """

    def __init__(
        self,
        servers: Sequence[WeightServer],
        weights: WeightsSection,
        shared: Shared,
        changes: Changes,
        wanted: Callable[[], Sequence[Manifest]],
        needed: Callable[[WeightServer], set[str]],
    ) -> None:
        self._servers, self._weights, self._shared = servers, weights, shared
        self._changes, self._wanted, self._needed = changes, wanted, needed
        self.local = LocalCopies()
        self.running: dict[WeightServer, Transfer] = {}
        """The transfer that each receiver is working on."""

        self._failures: dict[tuple[WeightServer, WeightServer], Failure] = {}
        """The consecutive failed transfers of each pair (sender, receiver)."""

        self._sent = Counter[WeightServer]()
        self._registering: set[WeightServer] = set()
        """The senders that were still registering a buffer with NIXL when they were last asked."""

    @property
    def sending(self) -> dict[WeightServer, Transfer]:
        """The running transfers that occupy a sender, by receiver. A transfer that only prepares
        the receiver's buffer is left out."""
        return {receiver: t for receiver, t in self.running.items() if t.chunks}

    def describe(self, sender: WeightServer) -> dict[str, Any]:
        """Describe a server's sending for `GET /v1/holders`: how many transfers it has begun, to
        whom it is sending, and to whom it has recently failed to send."""
        sends_to = (r.name for r, transfer in self.sending.items() if transfer.sender is sender)
        return {
            "used": self._sent[sender],
            "gives_to": next(sends_to, None),
            "failing": sorted(r.name for r in self._servers if self._backing_off(sender, r)),
        }

    def _backing_off(self, sender: WeightServer, receiver: WeightServer) -> bool:
        failure = self._failures.get((sender, receiver))
        return failure is not None and failure.active

    def forget(self, server: WeightServer) -> None:
        """Drop all records about a server that has been removed."""
        self._failures = {pair: f for pair, f in self._failures.items() if server not in pair}
        del self._sent[server]
        self._registering.discard(server)

    def relies_on(self, server: WeightServer) -> bool:
        """Return whether transfers still need `server`, so that it must not be stopped yet.

        It is needed while it sends, and while it has chunks of a version that engines need and that
        no other responsive server holds completely.
        """
        others = [s for s in self._servers if s is not server and s.responsive]
        if any(transfer.sender is server for transfer in self.sending.values()):
            return True
        return any(
            server.copy_of(m.digest) and not any(s.holds(m.digest) for s in others)
            for m in self._wanted()
        )

    def needs_detour(self) -> bool:
        """Return whether a node with engines cannot reach the servers with a version, and so must
        get it through a third node."""
        return any(map(self._is_cut_off, self._wanted()))

    def _is_cut_off(self, manifest: Manifest) -> bool:
        """Return whether a node with engines lacks chunks that only unreachable servers hold.

        A sender counts as unreachable from that node if their last transfer failed, although both
        servers have answered serving since. That points to the link between them, not to a dead
        server.
        """
        blocked: dict[WeightServer, set[WeightServer]] = {}
        for (sender, receiver), failure in self._failures.items():
            if receiver.has_engines and min(sender.answered_s, receiver.answered_s) > failure.at_s:
                blocked.setdefault(receiver, set()).add(sender)
        return any(
            chunks_on(senders, manifest) - chunks_on(set(self._servers) - senders, manifest)
            for senders in blocked.values()
        )

    def _should_hold(self, server: WeightServer, manifest: Manifest) -> bool:
        """Return whether `server` should get a complete copy of this version."""
        if server.has_engines or self._is_cut_off(manifest):
            return True
        if any(s.has_engines and s.responsive for s in self._servers):
            return False
        # No responsive server has engines, but verifying the version needs a complete copy.
        # Assemble one on the first server that has part of it.
        writers = (s for s in self._servers if s.responsive and s.copy_of(manifest.digest))
        return next(writers, None) is server

    async def follow(self, receiver: WeightServer) -> None:
        """Keep transferring the versions that `receiver` should hold to it, until cancelled.

        Each server has one such task. A transfer that has begun to send is finished even if a newer
        version appears, so a slow node still makes progress.
        """
        digest = ""
        seconds = 0.0
        wire_bytes = 0
        bytes_from = Counter[str]()
        # This is the id of the receiver's buffer that is allocated and registered, and so ready to
        # receive. After a failed transfer, the buffer has to be prepared again.
        prepared = ""
        while True:
            transfer = self._next(receiver)
            if transfer is None:
                await self._changes.next(RECHECK_S)
                continue
            manifest = transfer.manifest
            began_s = clock.real()
            if digest != manifest.digest:
                digest = manifest.digest
                seconds = 0.0
                wire_bytes = 0
                bytes_from = Counter[str]()
            own = receiver.copy_of(manifest.digest)
            if own is None or own.id != prepared:
                # The buffer is not ready, so only prepare it now, and leave the sender free.
                transfer = replace(transfer, chunks=ChunkSet())
            self.running[receiver] = transfer
            prepared = ""
            if transfer.chunks:
                self._sent[transfer.sender] += 1
            try:
                copy = await self._receive(receiver, transfer)
                prepared = copy.id if copy.problem in ("", REGISTERING) else ""
                seconds += clock.real() - began_s
                arrived = manifest.bytes_in(copy.chunks & transfer.chunks)
                bytes_from += {transfer.sender.name: arrived}
                wire_bytes += copy.wire_bytes
                receiver.record(copy, seconds, bytes_from, wire_bytes)
                await self._finish(receiver, transfer, copy.problem)
                if copy.complete:
                    digest = ""
                    self.local.transfer_s[receiver] = seconds
            except ServerError as e:
                await self._finish(receiver, transfer, str(e))
            finally:
                del self.running[receiver]
                receiver.changes.notify()

    def _next(self, receiver: WeightServer) -> Transfer | None:
        """Choose the next transfer to `receiver`, or return None if there is none to start now.

        Among the free senders, prefer those that are not registering a buffer, and then the one
        with the most chunks that `receiver` lacks.
        """
        lacking = (m for m in self._wanted() if not receiver.holds(m.digest))
        wanted = [m for m in lacking if self._should_hold(receiver, m)]
        if receiver.client is None or not wanted:
            return None
        busy = {t.sender for r, t in self.sending.items() if self._occupies_sender(r, t)}
        free = [
            s
            for s in self._servers
            if s is not receiver
            and s.responsive
            and s not in busy
            and not self._backing_off(s, receiver)
        ]
        for manifest in wanted:
            # A replica group on the receiver's node is about to write this version, so wait for
            # that.
            if self.local.is_expected(receiver, manifest.version.step):
                return None
            own = receiver.copy_of(manifest.digest)
            held = own.chunks if own is not None else ChunkSet()
            offers: list[Transfer] = []
            for sender in free:
                for source in sender.copies_of(manifest.digest):
                    missing = source.chunks - held
                    if missing:
                        offers.append(Transfer(manifest, sender, source.id, missing))
            if offers:
                return max(offers, key=lambda o: (o.sender not in self._registering, len(o.chunks)))
        return None

    def _occupies_sender(self, receiver: WeightServer, transfer: Transfer) -> bool:
        """Return whether other receivers must wait for this transfer's sender. They do not wait for
        a receiver that has stopped answering, or for a slow pull."""
        is_slow = clock.now() - transfer.began_s > self._weights.fetch_timeout_s
        return receiver.responsive and (self._weights.uses_nixl or not is_slow)

    async def _receive(self, receiver: WeightServer, transfer: Transfer) -> Copy:
        """Ask `receiver` to carry out `transfer`, and return the state of its copy afterwards.

        The request also names the buffers that the receiver may free or reuse. Raises ServerError.
        """
        assert transfer.sender.client is not None
        partial = receiver.copy_of(transfer.manifest.digest)
        # `keep` is the number of buffers that the receiver retains even if their versions are no
        # longer needed, because allocating their memory again would be slow.
        if partial is not None:
            # This version already has a buffer, but allocating its memory may have failed while
            # older versions were still in use. To make room, free unneeded buffers until two
            # buffers are left.
            keep = 2
        elif any(copy.chunks for copy in receiver.copies.values()):
            keep = 1
        else:
            # No buffer holds any chunk, so keep none that is not needed. An empty buffer that was
            # prepared for an older version is then reused for this one.
            keep = 0
        drop = receiver.drop_except(self._needed(receiver), keep=keep)
        if partial is None:
            drop += self.local.abandon(receiver, transfer.manifest.version.step)
        request = Receive(
            partial.id if partial else None,
            transfer.manifest,
            transfer.chunks.hex(),
            transfer.sender.client.url,
            transfer.source_id,
            drop,
            patient=False,
        )
        if transfer.chunks and not self._weights.uses_nixl:  # the receiver ends a stalled pull
            return await receiver.call(request, Copy, math.inf)
        nbytes = transfer.manifest.nbytes
        more_s = scaled_s(REGISTER_S, nbytes) + scaled_s(ANSWER_S, nbytes)
        return await receiver.call(request, Copy, self._weights.fetch_timeout_s + more_s)

    async def _finish(self, receiver: WeightServer, transfer: Transfer, problem: str) -> None:
        """Record the outcome of a transfer. `problem` is empty if it succeeded.

        A failure starts a backoff for this pair of servers, and emits a warning.
        """
        sender, version = transfer.sender, transfer.manifest.version
        self._registering.discard(sender)
        if problem == REGISTERING and sender in self._servers:
            self._registering.add(sender)
        only_prepared = not problem and not transfer.chunks
        # Nothing was sent and nothing has failed, so the record of failures stays as it is.
        if problem == REGISTERING or only_prepared:
            return
        previous = self._failures.pop((sender, receiver), Failure())
        if not problem:
            receiver.problem = ""
            return
        receiver.problem = f"{version} from {sender.name}: {problem}"
        if sender in self._servers:
            self._failures[sender, receiver] = previous.repeated()
        ev.emit(
            self._shared.events,
            ev.Warn,
            cause=f"{sender.name} failed to send {version} to {receiver.name}: {problem}",
            step=version.step,
            subject=sender.name,
            receiver=receiver.name,
        )
        if MISMATCH in problem:
            limit_s = scaled_s(ANSWER_S, transfer.manifest.nbytes)
            # The damage may be in the sender's own copy, so have the sender verify its copy.
            with contextlib.suppress(ServerError):
                sender.record(await sender.call(Verify(transfer.source_id), Copy, limit_s))


def chunks_on(servers: Iterable[WeightServer], manifest: Manifest) -> ChunkSet:
    """Return the chunks of this version that at least one of the `servers` holds."""
    found = ChunkSet()
    for server in servers:
        for copy in server.copies_of(manifest.digest):
            found |= copy.chunks
    return found
