"""Spreads the wanted versions over the weight servers, once per node.

A server sends to one receiver at a time, and every receiver becomes a sender, so N servers have a
version after about log2(N) transfer times. A version whose shards were written on several nodes is
assembled the same way: a receiver asks one server after the other for the chunks that it lacks.

Allocating and registering a new buffer can take minutes, and must not hold up other nodes. So a
receiver first prepares its buffer, while its sender stays free, and prefers senders that are ready.

Only nodes with engines receive, unless one of them cannot reach those that hold the version. All
servers then do, and so offer it a detour. A node whose own group writes it receives nothing.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torchtitan_rl_ft.concurrency.changes import Changes
from torchtitan_rl_ft.concurrency.repeats import doubled
from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.engines.shared import Shared
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.serving.policy.local_copies import LocalCopies
from torchtitan_rl_ft.serving.policy.weight_server import WeightServer
from torchtitan_rl_ft.weights.chunk_set import ChunkSet
from torchtitan_rl_ft.weights.limits import REGISTER_S, scaled_s
from torchtitan_rl_ft.weights.manifest import Manifest
from torchtitan_rl_ft.weights.server.client import ServerError
from torchtitan_rl_ft.weights.server.messages import MISMATCH, REGISTERING, Copy, Receive, Verify

RECHECK_S = 0.25
"""How often waiters look for what only time changes: a backoff that ends, a server that freezes."""

FIRST_BACKOFF_S, MAX_BACKOFF_S = 0.5, 30.0
ANSWER_S = 30.0
"""What a receiver may need beyond `weights.fetch_timeout_s` and the registration, to allocate
memory and to answer. It is scaled by the size of the version."""


@dataclass(frozen=True)
class Transfer:
    manifest: Manifest
    sender: WeightServer
    source_id: str
    chunks: ChunkSet
    """Empty while the receiver only prepares its buffer."""


@dataclass(frozen=True)
class Failure:
    """The last `count` transfers between two servers failed, the latest `at_s`."""

    at_s: float = 0.0
    count: int = 0

    @property
    def active(self) -> bool:
        return clock.now() < self.at_s + doubled(FIRST_BACKOFF_S, self.count - 1, MAX_BACKOFF_S)

    def repeated(self) -> Failure:
        return Failure(clock.now(), self.count + 1)


class Transfers:
    """`servers` may change. `wanted` returns what the engines' servers should hold, most urgent
    first. `needed` returns the digests that must stay in memory."""

    def __init__(
        self,
        servers: Sequence[WeightServer],
        weights: WeightsSection,
        shared: Shared,
        changes: Changes,
        wanted: Callable[[], Sequence[Manifest]],
        needed: Callable[[], set[str]],
    ) -> None:
        self._servers, self._weights, self._shared = servers, weights, shared
        self._changes, self._wanted, self._needed = changes, wanted, needed
        self.local = LocalCopies()
        self.running: dict[WeightServer, Transfer] = {}
        """By receiver."""

        self._failures: dict[tuple[WeightServer, WeightServer], Failure] = {}
        """By sender and receiver."""

        self._sent = Counter[WeightServer]()
        self._registering: set[WeightServer] = set()
        """The senders that were registering a buffer when they were last asked."""

    @property
    def sending(self) -> dict[WeightServer, Transfer]:
        """Those of `running` that occupy their sender."""
        return {receiver: t for receiver, t in self.running.items() if t.chunks}

    def describe(self, sender: WeightServer) -> dict[str, Any]:
        """How many transfers a server has begun, whom it sends to, and whom it has just failed."""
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
        """Call this when a server has been removed."""
        self._failures = {pair: f for pair, f in self._failures.items() if server not in pair}
        del self._sent[server]
        self._registering.discard(server)

    def relies_on(self, server: WeightServer) -> bool:
        """Whether it is sending, or has chunks of a wanted version that no other one holds."""
        others = [s for s in self._servers if s is not server and s.responsive]
        if any(transfer.sender is server for transfer in self.sending.values()):
            return True
        return any(
            server.copy_of(m.digest) and not any(s.holds(m.digest) for s in others)
            for m in self._wanted()
        )

    def needs_detour(self) -> bool:
        return any(map(self._is_cut_off, self._wanted()))

    def _is_cut_off(self, manifest: Manifest) -> bool:
        """Whether engines lack chunks that only servers hold which have failed to send to their
        node, although both sides have answered serving since."""
        blocked: dict[WeightServer, set[WeightServer]] = {}
        for (sender, receiver), failure in self._failures.items():
            if receiver.has_engines and min(sender.answered_s, receiver.answered_s) > failure.at_s:
                blocked.setdefault(receiver, set()).add(sender)
        return any(
            chunks_on(senders, manifest) - chunks_on(set(self._servers) - senders, manifest)
            for senders in blocked.values()
        )

    def _should_hold(self, server: WeightServer, manifest: Manifest) -> bool:
        if server.has_engines or self._is_cut_off(manifest):
            return True
        if any(s.has_engines and s.responsive for s in self._servers):
            return False
        # A version is verified on a complete copy, so one is assembled even without engines.
        writers = (s for s in self._servers if s.responsive and s.copy_of(manifest.digest))
        return next(writers, None) is server

    async def follow(self, receiver: WeightServer) -> None:
        """Keep one server up to date until cancelled. A transfer that has begun to send is
        finished even if a newer version appears, so a slow node still makes progress."""
        digest = ""
        seconds = 0.0
        bytes_from = Counter[str]()
        prepared = ""  # the id of the copy that is ready to receive; a failure revokes that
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
                bytes_from = Counter[str]()
            own = receiver.copy_of(manifest.digest)
            if own is None or own.id != prepared:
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
                receiver.record(copy, seconds, bytes_from)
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
        """The free sender with the most chunks that `receiver` lacks. A frozen receiver does not
        keep its sender busy."""
        lacking = (m for m in self._wanted() if not receiver.holds(m.digest))
        wanted = [m for m in lacking if self._should_hold(receiver, m)]
        if receiver.client is None or not wanted:
            return None
        busy = {t.sender for r, t in self.sending.items() if r.responsive}
        free = [
            s
            for s in self._servers
            if s is not receiver
            and s.responsive
            and s not in busy
            and not self._backing_off(s, receiver)
        ]
        for manifest in wanted:
            if self.local.is_expected(receiver, manifest.version.step):
                return None
            own = receiver.copy_of(manifest.digest)
            held = own.chunks if own is not None else ChunkSet()
            offers: list[Transfer] = []
            for sender in free:
                for source in sender.copies_of(manifest.digest):
                    if missing := source.chunks - held:
                        offers.append(Transfer(manifest, sender, source.id, missing))
            if offers:
                return max(offers, key=lambda o: (o.sender not in self._registering, len(o.chunks)))
        return None

    async def _receive(self, receiver: WeightServer, transfer: Transfer) -> Copy:
        """Raises ServerError."""
        assert transfer.sender.client is not None
        partial = receiver.copy_of(transfer.manifest.digest)
        # A version that was in use when this one began to arrive may have left it without room.
        # A buffer that was prepared for an older version, and got nothing, is used for this one.
        if partial is not None:
            keep = 2
        elif any(copy.chunks for copy in receiver.copies.values()):
            keep = 1
        else:
            keep = 0
        drop = receiver.drop_except(self._needed(), keep=keep)
        if partial is None:
            drop += self.local.abandon(receiver, transfer.manifest.version.step)
        request = Receive(
            partial.id if partial else None,
            transfer.manifest,
            transfer.chunks.hex(),
            transfer.sender.client.url,
            transfer.source_id,
            drop,
            transfer.sender.name,
            patient=False,
        )
        nbytes = transfer.manifest.nbytes
        more_s = scaled_s(REGISTER_S, nbytes) + scaled_s(ANSWER_S, nbytes)
        return await receiver.call(request, Copy, self._weights.fetch_timeout_s + more_s)

    async def _finish(self, receiver: WeightServer, transfer: Transfer, problem: str) -> None:
        sender, version = transfer.sender, transfer.manifest.version
        self._registering.discard(sender)
        if problem == REGISTERING and sender in self._servers:
            self._registering.add(sender)
        only_prepared = not problem and not transfer.chunks
        if problem == REGISTERING or only_prepared:
            return  # nothing was sent, and nothing has failed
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
            with contextlib.suppress(ServerError):  # the sender's own copy may be the damaged one
                sender.record(await sender.call(Verify(transfer.source_id), Copy, limit_s))


def chunks_on(servers: Iterable[WeightServer], manifest: Manifest) -> ChunkSet:
    found = ChunkSet()
    for server in servers:
        for copy in server.copies_of(manifest.digest):
            found |= copy.chunks
    return found
